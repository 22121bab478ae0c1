"""The launcher of a node forks for weeks without keeping its garbage."""

import gc
import weakref

from fedlocal.flower.deploy.allow import launcher


class Response:
    def __init__(self):
        self.cycle = self


def test_a_fork_leaves_young_garbage_collectable(monkeypatch):
    monkeypatch.setattr(launcher.os, "fork", lambda: 7)
    gc.collect(1)
    response = weakref.ref(Response())
    assert launcher._fork() == 7
    gc.collect(1)
    assert response() is None
