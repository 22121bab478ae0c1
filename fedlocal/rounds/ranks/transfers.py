"""Start transfers on `torch.distributed` in the background, count their bytes, and wait for them.

Transfers that start before the first wait travel together, so a link's latency counts only once.
Their bytes are counted in `SENT_BYTES`.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from fedlocal.utils.checks import RankError

# The process groups that fedlocal has created, with their timeouts: gloo's, and then NCCL's.
CREATED_GROUPS: dict[Any, timedelta] = {}
# Holds each transfer until its wait, or the end of its process group. If an error in the local
# steps freed a transfer's buffer, gloo would stop reading from that connection.
_IN_FLIGHT = WeakKeyDictionary[Any, set[Any]]()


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
