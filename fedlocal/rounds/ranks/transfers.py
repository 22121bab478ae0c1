"""The transport between ranks: background transfers on `torch.distributed`, and its interface.

Transfers that start before the first wait travel together, so a link's latency counts only once.
Their bytes are counted in `SENT_BYTES`.

gloo listens at the address of the host's name. That is loopback on Debian and Ubuntu, and often
missing in a container, whereas NCCL finds an interface by itself. `use_reachable_interface`
therefore chooses an interface that the other hosts reach.
"""

import os
import re
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import psutil
import torch
import torch.distributed as dist
from torch import Tensor

from fedlocal.utils.checks import RankError
from fedlocal.utils.machine.launchers import MASTER_ADDRESS_VARIABLE, MASTER_PORT_VARIABLE

# The process groups that fedlocal has created, with their timeouts: gloo's, and then NCCL's.
CREATED_GROUPS: dict[Any, timedelta] = {}
# Holds each transfer until its wait, or the end of its process group. If an error in the local
# steps freed a transfer's buffer, gloo would stop reading from that connection.
_IN_FLIGHT = WeakKeyDictionary[Any, set[Any]]()

INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"
# Beginnings of the names of interfaces that lead to no other host.
_LOCAL_INTERFACES = ("lo", "docker", "br-", "veth", "virbr")


class _ByteCounter:
    """Counts the payload bytes that all ranks have sent, without extra communication.

    Only rank 0 has the complete count, since it takes part in every transfer.
    """

    def __init__(self) -> None:
        self.count = 0

    def add(self, nbytes: int) -> None:
        self.count += nbytes

    def write(self, data: bytes) -> None:
        """Count data that all other ranks receive; this makes the counter a file for `pickle`."""
        self.add(memoryview(data).nbytes * (dist.get_world_size() - 1))

    def pop(self) -> int:
        """Return the count, and restart it."""
        count = self.count
        self.count = 0
        return count


SENT_BYTES = _ByteCounter()


@contextmanager
def reraise_as_rank_error() -> Iterator[None]:
    """Context manager that re-raises a failure of `torch.distributed` as a `RankError`.

    The new message says that another process of the run was lost or is too slow. Every RuntimeError
    is converted, except for out-of-memory errors.
    """
    try:
        yield
    except torch.OutOfMemoryError:
        raise
    except RuntimeError as error:
        # Without gloo's place in its source, and its general advice.
        reason = re.sub(r"^\[\S+\] ", "", str(error).strip()).partition(". ")[0].partition("\n")[0]
        raise RankError(
            f"rank {dist.get_rank()} has lost another process of the run, whose output has the"
            f" cause; if that process is only slow, raise runtime.timeout_seconds ({reason})"
        ) from error


@reraise_as_rank_error()
def start_all_reduce(total: Tensor, group: Any) -> Callable[[], Tensor]:
    """Start to sum a tensor over the ranks in place; return a function that waits for the sum."""
    transfer = dist.all_reduce(total, dist.ReduceOp.SUM, group, True)
    # In a ring, each part of a sum travels N - 1 times to be added, and as often to be shared.
    SENT_BYTES.add(2 * (dist.get_world_size(group) - 1) * total.nbytes)

    def wait() -> Tensor:
        _wait_for_transfers([transfer])
        return total

    return wait


@reraise_as_rank_error()
def start_all_gather(
    payload: Tensor, lengths: Sequence[int], group: Any, tag: int
) -> Callable[[], list[Tensor]]:
    """Start to send a vector to all ranks; return a function that waits for each rank's vector.

    Each rank sends to each other rank directly. gloo's own all-gather needs equal lengths, pays
    the latency N - 1 times, and occupies one of only two threads, which the sums need.

    Args:
        payload: The vector of this rank.
        lengths: The length of each rank's vector.
        group: The process group; None for the default group.
        tag: With gloo, only transfers with equal tags meet.
    """
    rank = dist.get_rank(group)
    size = len(lengths)
    parts = [payload if at == rank else payload.new_empty(lengths[at]) for at in range(size)]
    peers = [(rank + offset) % size for offset in range(1, size)]
    create_operation = partial(dist.P2POp, group=group, tag=tag)
    # A sender waits for its receiver's request, which must not queue behind a long payload.
    operations = [create_operation(dist.irecv, parts[peer], group_peer=peer) for peer in peers]
    operations += [create_operation(dist.isend, payload, group_peer=peer) for peer in peers]
    operations = [operation for operation in operations if len(operation.tensor)]
    transfers = dist.batch_isend_irecv(operations) if operations else []
    in_flight = _IN_FLIGHT.setdefault(dist.group.WORLD, set())
    in_flight.update(transfers)
    SENT_BYTES.add((size - 1) * sum(lengths) * payload.element_size())

    def wait() -> list[Tensor]:
        # gloo's sends ignore `set_timeout`, and would keep the timeout of the group's creation.
        timeout = CREATED_GROUPS.get(dist.group.WORLD) if payload.is_cpu else None
        _wait_for_transfers(transfers, timeout)
        in_flight.difference_update(transfers)
        return parts

    return wait


def start_gathering_numbers(
    numbers: Sequence[int], tag: int = 0, group: Any = None
) -> Callable[[], list[list[int]]]:
    """Start to all-gather equally many integers; return a function that waits for each rank's."""
    payload = torch.tensor(numbers, dtype=torch.int64, device="cpu")
    wait = start_all_gather(payload, [len(numbers)] * dist.get_world_size(group), group, tag)
    return lambda: [part.tolist() for part in wait()]


@reraise_as_rank_error()
def _wait_for_transfers(transfers: list[Any], timeout: timedelta | None = None) -> None:
    """Block until these transfers have finished; gloo allows only one wait for each."""
    for transfer in transfers:
        if timeout is None:
            transfer.wait()
        else:
            transfer.wait(timeout)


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
