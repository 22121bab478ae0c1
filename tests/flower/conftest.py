"""Fixtures that remove waits and pictures from the tests of this folder."""

import time

import pytest

from fedlocal.flower import transport
from fedlocal.flower.client import handlers, node_build
from fedlocal.flower.server import quorum, site_registry
from fedlocal.jobs import run_files
from tests.flower.lab import Lab


@pytest.fixture(autouse=True)
def pauses_cost_nothing(monkeypatch):
    """The server's clock jumps over its sleeps.

    The nodes of a grid in this process have answered when a message is pushed, so a reply that is
    not there will never come.
    """
    slept = [0.0]

    def sleep(seconds: float) -> None:
        slept[0] += seconds

    for module in (transport, site_registry):
        monkeypatch.setattr(module, "sleep", sleep)
    for module in (transport, site_registry, quorum):
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + slept[0])


@pytest.fixture(autouse=True)
def nothing_is_drawn(monkeypatch):
    """A run's curves take half a second, and nobody looks at them here."""
    monkeypatch.setattr(run_files, "draw", lambda groups, path, *_: path.write_bytes(b""))


@pytest.fixture(autouse=True)
def sites_keep_their_nodes(monkeypatch):
    """Keep a site that starts a run from discarding the nodes that other sites have just built.

    In a deployment each site has a cache of its own. Here they share one, which a site needs to
    clear only if it may hold a node with that site's data.
    """
    forget, node_of = node_build.forget_nodes, handlers.node_of
    cached, current = set[str](), [""]

    def forget_if_cached() -> None:
        if current[0] in cached:
            forget()
            cached.clear()

    def note_data(request, limits):
        current[0] = request.data
        try:
            return node_of(request, limits)
        finally:
            cached.add(request.data)

    forget()
    monkeypatch.setattr(node_build, "forget_nodes", forget_if_cached)
    monkeypatch.setattr(handlers, "node_of", note_data)


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)
