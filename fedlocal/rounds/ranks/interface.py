"""Let gloo listen where the other hosts can reach it.

gloo listens at the address of the host's name. That is loopback on Debian and Ubuntu, and often
missing in a container, whereas NCCL finds an interface by itself.
"""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from fedlocal.utils.machine.launchers import MASTER_ADDRESS_VARIABLE, MASTER_PORT_VARIABLE

INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"
# Beginnings of the names of interfaces that lead to no other host.
_LOCAL_INTERFACES = ("lo", "docker", "br-", "veth", "virbr")


@contextmanager
def use_reachable_interface(world_size: int, is_needed: bool = True) -> Iterator[None]:
    """Choose the interface of the gloo groups that the block creates, unless the user has.

    The environment is restored afterward. An error of gloo gets a note that names the variable.
    `is_needed` is False if a gloo group of the same ranks has connected already.
    """
    is_open = is_needed and INTERFACE_VARIABLE not in os.environ and _may_span_hosts(world_size)
    name = _find_interface() if is_open else None
    if name is not None:
        os.environ[INTERFACE_VARIABLE] = name
    try:
        yield
    except RuntimeError as error:
        if "gloo" in str(error).lower():
            tried = os.environ.get(INTERFACE_VARIABLE, "the address of the host's name")
            error.add_note(
                f"gloo has not connected through {tried}; on each host, set {INTERFACE_VARIABLE} to"
                " the network interface that reaches the other hosts, such as eth0"
            )
        raise
    finally:
        if name is not None:
            del os.environ[INTERFACE_VARIABLE]


def _may_span_hosts(world_size: int) -> bool:
    master = os.environ.get(MASTER_ADDRESS_VARIABLE, "")
    is_local = master in ("localhost", "::1") or master.startswith("127.")
    return not is_local and int(os.environ.get("LOCAL_WORLD_SIZE", 1)) < world_size


def _find_interface() -> str | None:
    """Return the interface that other hosts reach; None if gloo's default does, or none is up."""
    stats = psutil.net_if_stats()
    interfaces = {
        address.address: name
        for name, addresses in psutil.net_if_addrs().items()
        for address in addresses
        if address.family == socket.AF_INET and not address.address.startswith("127.")
        if name not in stats or stats[name].isup
    }
    with suppress(OSError):
        if socket.gethostbyname(socket.gethostname()) in interfaces:
            return None
    names = (interfaces[one] for one in _list_addresses_toward_peers() if one in interfaces)
    others = (name for name in interfaces.values() if not name.startswith(_LOCAL_INTERFACES))
    return next(names, None) or next(others, None)


def _list_addresses_toward_peers() -> Iterator[str]:
    """Yield this host's address toward the master, and those at which other hosts have met it."""
    with suppress(KeyError, OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        # This sends nothing.
        probe.connect((os.environ[MASTER_ADDRESS_VARIABLE], 9))
        yield probe.getsockname()[0]
    # The master's own name may lead to its loopback.
    with suppress(KeyError, ValueError, psutil.Error):
        port = int(os.environ[MASTER_PORT_VARIABLE])
        for one in psutil.net_connections("tcp"):
            if one.laddr and one.raddr and one.laddr.port == port:
                yield one.laddr.ip.removeprefix("::ffff:")
