"""gloo gets an interface that the other hosts reach."""

import os
import socket
from types import SimpleNamespace

import pytest

from fedlocal.rounds.ranks import interface
from fedlocal.rounds.ranks.interface import INTERFACE_VARIABLE, use_reachable_interface

ADDRESSES = {"lo": "127.0.0.1", "docker0": "172.17.0.1", "eth0": "192.0.2.1", "ib0": "198.51.100.1"}


@pytest.fixture
def host(monkeypatch):
    """One of two hosts; a test may change the address of its name, and its routes."""
    host = SimpleNamespace(address="127.0.1.1", routes=[ADDRESSES["ib0"]])

    def resolve(name):
        if host.address is None:
            raise socket.gaierror
        return host.address

    interfaces = {
        name: [SimpleNamespace(family=socket.AF_INET, address=address)]
        for name, address in ADDRESSES.items()
    }
    monkeypatch.setattr(interface.psutil, "net_if_addrs", lambda: interfaces)
    monkeypatch.setattr(interface.psutil, "net_if_stats", dict)
    monkeypatch.setattr(socket, "gethostbyname", resolve)
    monkeypatch.setattr(interface, "_list_addresses_toward_peers", lambda: iter(host.routes))
    monkeypatch.setenv("MASTER_ADDR", "master.invalid")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "1")
    monkeypatch.delenv(INTERFACE_VARIABLE, raising=False)
    return host


def choose(world_size=2):
    before = dict(os.environ)
    with use_reachable_interface(world_size):
        name = os.environ.get(INTERFACE_VARIABLE)
    assert os.environ == before
    return name


@pytest.mark.parametrize("address", ["127.0.1.1", None])
def test_a_useless_host_name_gives_way_to_the_route_to_the_master(host, address):
    host.address = address
    assert choose() == "ib0"
    host.routes = ["127.0.0.1"]
    assert choose() == "eth0"


def test_what_connects_is_left_alone(host, monkeypatch):
    assert choose(world_size=1) is None
    host.address = ADDRESSES["eth0"]
    assert choose() is None
    host.address = None
    monkeypatch.setenv(INTERFACE_VARIABLE, "mine")
    assert choose() == "mine"


def test_a_failed_connection_names_the_variable(host):
    with (
        pytest.raises(RuntimeError, match=f"through ib0; on each host, set {INTERFACE_VARIABLE}"),
        use_reachable_interface(2),
    ):
        raise RuntimeError("Gloo connectFullMesh failed")
    assert INTERFACE_VARIABLE not in os.environ
