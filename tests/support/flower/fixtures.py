"""Fixtures for Flower's nodes in this process."""

import time

import pytest

from fedlocal.flower.protocol import transport
from fedlocal.flower.server import attendance, dispatcher, objections, quorum, site_registry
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
    for module in (transport, site_registry, quorum, attendance, dispatcher, objections):
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + slept[0])


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)
