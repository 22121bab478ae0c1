"""The exchanges between the ranks of a run, on `torch.distributed`.

All ranks must call the methods that communicate, and in the same order.
"""

import re
from abc import ABC
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from fedlocal.objective.network.frozen import sum_bits
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.rank_error import RankError
from fedlocal.vectors.trees import Tree, leaves, like, take

T = TypeVar("T")


@contextmanager
def explain_lost_ranks() -> Iterator[None]:
    """Turn the failure of an exchange into a `RankError`."""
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


@explain_lost_ranks()
def from_first(value: T) -> T:
    """Return the value of rank 0 on every rank."""
    values = [value]
    dist.broadcast_object_list(values)
    return value if dist.get_rank() == 0 else values[0]


@explain_lost_ranks()
def gather_values(value: T) -> list[T]:
    """Return the value of each rank."""
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


@dataclass(frozen=True)
class Ranks:
    """The processes of a run, as one of them sees them.

    Attributes:
        rank: Index of this process.
        size: Number of processes.
        via: Device on which updates are exchanged.
        group: The process group for that device; None for the default group.
    """

    rank: int
    size: int
    via: torch.device
    group: Any = None

    def divide(self, clients: IntArray) -> list[IntArray]:
        """Return for each rank the indices of the clients that belong to it.

        >>> Ranks(0, 2, torch.device("cpu")).divide(np.array([1, 4, 7]))
        [array([1]), array([0, 2])]
        """
        return [np.flatnonzero(clients % self.size == rank) for rank in range(self.size)]

    def select_own(self, clients: IntArray) -> IntArray:
        """Return the clients that belong to this rank."""
        return clients[clients % self.size == self.rank]

    def select_rows(self, shares: list[IntArray]) -> IntArray:
        """Return this rank's share of some rows; see `gather_rows` for a rank without a share."""
        return shares[self.rank] if len(shares[self.rank]) else np.array([0])

    def map_clients(self, clients: IntArray, compute: Callable[[IntArray], list[T]]) -> list[T]:
        """Return a value for each client; each rank computes the values of its own clients."""
        own = self.select_own(clients)
        values = [one for part in gather_values(compute(own) if len(own) else []) for one in part]
        return [values[place] for place in np.argsort(np.concatenate(self.divide(clients)))]

    @explain_lost_ranks()
    def add_up(self, part: Tensor) -> Tensor:
        """Return the sum of a tensor over the ranks, with equal bits on all; `part` may change."""
        total = part.to(self.via).contiguous()
        dist.all_reduce(total, dist.ReduceOp.SUM, self.group)
        return total.to(part.device)

    @explain_lost_ranks()
    def find_largest(self, numbers: Sequence[int]) -> list[int]:
        """Return the maximum of each number over the ranks."""
        largest = torch.tensor(numbers, dtype=torch.int64)
        dist.all_reduce(largest, dist.ReduceOp.MAX)
        return largest.tolist()

    def gather_rows(self, own: Tree, shares: list[IntArray]) -> Tree:
        """Return the rows of all ranks, every tensor [S, ...], in one exchange of bytes.

        Args:
            own: Rows of this rank, every tensor [n, ...]. A rank without a share gives any one row,
                which says what the others send.
            shares: Indices among the S rows of each rank's rows.
        """
        tensors, counts = [*leaves(own)], [len(share) for share in shares]
        if not tensors:
            return own
        parts = [t.reshape(len(t), -1).contiguous().view(torch.uint8) for t in tensors]
        sent = torch.cat([part.to(self.via) for part in parts], 1)
        # Every process sends equally many rows.
        sent = torch.cat([sent, sent[:1].expand(max(counts) - len(sent), -1)])
        received = [torch.empty_like(sent) for _ in counts]
        with explain_lost_ranks():
            dist.all_gather(received, sent, self.group)
        rows = torch.cat([each[:count] for each, count in zip(received, counts, strict=True)])
        split = rows.split([part.shape[1] for part in parts], 1)
        whole = like(own, [_restore(each, t) for each, t in zip(split, tensors, strict=True)])
        places = np.concatenate(shares)
        is_ordered = bool((np.diff(places) > 0).all())
        return whole if is_ordered else take(whole, torch.from_numpy(np.argsort(places)))

    @explain_lost_ranks()
    def move(self, tensors: list[Tensor], source: int, target: int | None) -> list[Tensor]:
        """Send tensors from one rank to another one, or to all; return them on the CPU.

        Only the source and the target call this. The `tensors` of a target are ignored.
        """
        tensors = [t.cpu().contiguous() for t in tensors]
        if source == target:
            return tensors
        forms: list[Any] = [[(t.shape, t.dtype) for t in tensors]]
        if target is None:
            dist.broadcast_object_list(forms, source)
        elif self.rank == source:
            dist.send_object_list(forms, target)
        else:
            dist.recv_object_list(forms, source)
        if self.rank != source:
            tensors = [torch.empty(shape, dtype=dtype) for shape, dtype in forms[0]]
        for data in (t.view(-1).view(torch.uint8) for t in tensors if t.numel()):
            if target is None:
                dist.broadcast(data, source)
            elif self.rank == source:
                dist.send(data, target)
            else:
                dist.recv(data, source)
        return tensors

    def check_agreement(self, models: Tensor, clients: IntArray) -> None:
        """Raise RuntimeError if the ranks are about to train from different models or clients."""
        ours = torch.tensor([sum_bits(models), int(clients.sum()), len(clients)])
        first = ours.clone()
        with explain_lost_ranks():
            dist.broadcast(first, 0)
        if not torch.equal(first, ours):
            raise RuntimeError(
                f"rank {self.rank} computes a different model from rank 0; all processes need"
                " the same configuration, versions and kind of processor"
            )


class SpansRanks(ABC):
    """A population of which this process trains and evaluates only a share."""

    ranks: Ranks


def map_clients(
    population: object, clients: IntArray, compute: Callable[[IntArray], list[T]]
) -> list[T]:
    """Return `compute(clients)`; see `Ranks.map_clients` for a population that spans ranks."""
    if isinstance(population, SpansRanks):
        return population.ranks.map_clients(clients, compute)
    return compute(clients)


def _restore(data: Tensor, example: Tensor) -> Tensor:
    """Return the rows [S, ...] whose bytes are given, [S, bytes]."""
    # A copy, so that it begins where a number may.
    whole = data.to(example.device, copy=True, memory_format=torch.contiguous_format)
    return whole.view(example.dtype).reshape(len(data), *example.shape[1:])
