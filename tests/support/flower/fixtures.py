"""Fixtures for Flower's nodes in this process."""

import time

import pytest

from fedlocal.flower import pending_reply, transport
from fedlocal.flower.server import (
    open_handshakes,
    quorum,
    site_activity,
    site_registry,
    strict_grid,
)
from fedlocal.flower.server.asynchrony import dispatcher, readiness
from tests.support.flower.lab import Lab


@pytest.fixture(autouse=True)
def pauses_cost_nothing(monkeypatch):
    """The server's clock jumps over its sleeps.

    The nodes of a grid in this process have answered when a message is pushed, so a reply that is
    not there will never come.
    """
    slept = [0.0]

    def sleep(seconds: float) -> None:
        slept[0] += seconds

    for module in (transport, site_registry, dispatcher):
        monkeypatch.setattr(module, "sleep", sleep)
    asynchronous = dispatcher, readiness, pending_reply, open_handshakes
    for module in (transport, site_registry, quorum, site_activity, strict_grid, *asynchronous):
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + slept[0])


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)
