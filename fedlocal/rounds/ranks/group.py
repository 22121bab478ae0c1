"""Collective communication between the ranks of a run, on `torch.distributed`.

All ranks must call the methods that communicate, and in the same order.
"""

import pickle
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

from fedlocal.objective.network.frozen import compute_tensor_checksum
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.rank_error import RankError
from fedlocal.utils.run_warnings import get_warning_log
from fedlocal.vectors.trees import Tree, leaves, unflatten_like

T = TypeVar("T")
# Bytes of the largest number; each tensor in a payload begins at a multiple.
_ALIGNMENT = 16
# Bytes up to which one all-gather, which copies its payloads, beats a broadcast from each rank.
_MAX_ALL_GATHER_BYTES = 1 << 16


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
def broadcast_from_rank_zero(value: T) -> T:
    """Return the value of rank 0 on every rank."""
    values = [value]
    dist.broadcast_object_list(values)
    if dist.get_rank():
        return values[0]
    pickle.dump(value, SENT_BYTES)
    return value


@reraise_as_rank_error()
def all_gather_values(value: T) -> list[T]:
    """All-gather a picklable value: return the values of all ranks, in rank order."""
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    for each in values:
        pickle.dump(each, SENT_BYTES)
    return values


@reraise_as_rank_error()
def all_gather_warnings() -> None:
    """All-gather the recorded warnings, so that each rank's log holds those of all ranks.

    This transfer is left out of the measured traffic, so that the wording of a warning changes no
    result.
    """
    collected = get_warning_log()
    gathered: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(gathered, collected.messages)
    for messages in gathered:
        collected.extend(messages)


@dataclass(frozen=True)
class Ranks:
    """This process's view of the process group, with its collective operations.

    Attributes:
        rank: Index of this process.
        size: Number of processes.
        exchange_device: Device on which updates are exchanged.
        group: The process group for that device; None for the default group.
    """

    rank: int
    size: int
    exchange_device: torch.device
    group: Any = None

    def partition_clients(self, clients: IntArray) -> list[IntArray]:
        """Return for each rank the indices of the clients that belong to it.

        >>> Ranks(0, 2, torch.device("cpu")).partition_clients(np.array([1, 4, 7]))
        [array([1]), array([0, 2])]
        """
        return [np.flatnonzero(clients % self.size == rank) for rank in range(self.size)]

    def select_local_clients(self, clients: IntArray) -> IntArray:
        """Return the clients that belong to this rank."""
        return clients[clients % self.size == self.rank]

    def select_rows(self, shares: list[IntArray]) -> IntArray:
        """Return this rank's entry of `shares`, the row indices of each rank.

        A rank without rows gets [0], a dummy row from which `gather_rows` learns the shapes.
        """
        return shares[self.rank] if len(shares[self.rank]) else np.array([0])

    def map_clients(self, clients: IntArray, compute: Callable[[IntArray], list[T]]) -> list[T]:
        """Return a value for each client; each rank computes the values of its own clients."""
        local_clients = self.select_local_clients(clients)
        values_by_rank = all_gather_values(compute(local_clients) if len(local_clients) else [])
        values = [value for rank_values in values_by_rank for value in rank_values]
        return [
            values[place] for place in np.argsort(np.concatenate(self.partition_clients(clients)))
        ]

    def all_reduce_sum(self, part: Tensor) -> Tensor:
        """All-reduce: return a tensor's sum over the ranks, bitwise equal on all of them.

        `part` may be overwritten.
        """
        return self.start_sum(part)()

    @reraise_as_rank_error()
    def start_sum(self, part: Tensor) -> Callable[[], Tensor]:
        """Start to sum a tensor over the ranks; return a function that waits for the sum."""
        total = part.to(self.exchange_device).contiguous()
        transfer = dist.all_reduce(total, dist.ReduceOp.SUM, self.group, True)
        # In a ring, each part of a sum travels N - 1 times to be added, and as often to be shared.
        SENT_BYTES.add(2 * (self.size - 1) * total.nbytes)

        def wait() -> Tensor:
            _wait_for_transfers([transfer])
            return total.to(part.device)

        return wait

    def all_reduce_max(self, numbers: Sequence[int]) -> list[int]:
        """Return the maximum of each number over the ranks."""
        # An all-gather takes half the round trips of an all-reduce.
        return [max(column) for column in zip(*self._gather_numbers(numbers), strict=True)]

    def gather_rows(self, local_rows: Tree, shares: list[IntArray]) -> Tree:
        """Return the rows of all ranks, every tensor [S, ...], in one exchange of bytes.

        Args:
            local_rows: Rows of this rank, every tensor [n, ...]. A rank without a share gives any
                one row, which provides the shapes and dtypes that the other ranks send.
            shares: Indices among the S rows of each rank's rows.
        """
        return self.start_gathering_rows(local_rows, shares)()

    def start_gathering_rows(self, local_rows: Tree, shares: list[IntArray]) -> Callable[[], Tree]:
        """Start `gather_rows` in the background, and return the function that waits for it."""
        tensors = [*leaves(local_rows)]
        if not tensors:
            return lambda: local_rows
        lengths = [sum(_count_aligned_row_bytes(tensors, len(share))) for share in shares]
        payload = torch.zeros(lengths[self.rank], dtype=torch.uint8, device=self.exchange_device)
        count = len(shares[self.rank])
        for view, tensor in zip(
            _split_into_typed_views(payload, tensors, count), tensors, strict=True
        ):
            view.copy_(tensor[:count])
        wait_for_bytes = self.start_gathering_bytes(payload, lengths)

        def wait() -> Tree:
            stacks = [t.new_empty(sum(map(len, shares)), *t.shape[1:]) for t in tensors]
            for share, data in zip(shares, wait_for_bytes(), strict=True):
                places = torch.from_numpy(share)
                for stack, rows in zip(
                    stacks, _split_into_typed_views(data, tensors, len(share)), strict=True
                ):
                    stack.index_copy_(0, places.to(stack.device), rows.to(stack.device))
            return unflatten_like(local_rows, stacks)

        return wait

    @reraise_as_rank_error()
    def start_gathering_bytes(
        self, payload: Tensor, lengths: list[int] | None = None
    ) -> Callable[[], list[Tensor]]:
        """Start an all-gather of bytes; return a function that waits for the bytes of each rank.

        Args:
            payload: The bytes of this rank.
            lengths: Each rank's number of bytes; None exchanges these numbers first.
        """
        if lengths is None:
            lengths = [length for (length,) in self._gather_numbers([len(payload)])]
        payload = payload.to(self.exchange_device)
        parts = [payload.new_empty(length) for length in lengths]
        if 0 < min(lengths) == max(lengths) <= _MAX_ALL_GATHER_BYTES:
            transfers = [dist.all_gather(parts, payload, self.group, True)]
        else:
            parts[self.rank] = payload
            senders = np.flatnonzero(lengths).tolist()
            transfers = [dist.broadcast(parts[rank], rank, self.group, True) for rank in senders]
        SENT_BYTES.add((self.size - 1) * sum(lengths))

        def wait() -> list[Tensor]:
            _wait_for_transfers(transfers)
            return parts

        return wait

    @reraise_as_rank_error()
    def transfer_tensors(
        self, tensors: list[Tensor], source: int, target: int | None
    ) -> list[Tensor]:
        """Send tensors from one rank to another one, or to all; return them on the CPU.

        Only the source and the target call this. The `tensors` of a target are ignored.
        """
        tensors = [t.cpu().contiguous() for t in tensors]
        if source == target:
            return tensors
        shapes_and_dtypes: list[Any] = [[(t.shape, t.dtype) for t in tensors]]
        if target is None:
            dist.broadcast_object_list(shapes_and_dtypes, source)
        elif self.rank == source:
            dist.send_object_list(shapes_and_dtypes, target)
        else:
            dist.recv_object_list(shapes_and_dtypes, source)
        if self.rank != source:
            tensors = [torch.empty(shape, dtype=dtype) for shape, dtype in shapes_and_dtypes[0]]
        for data in (t.view(-1).view(torch.uint8) for t in tensors if t.numel()):
            if target is None:
                dist.broadcast(data, source)
            elif self.rank == source:
                dist.send(data, target)
            else:
                dist.recv(data, source)
            SENT_BYTES.add(len(data) * (self.size - 1 if target is None else 1))
        return tensors

    def check_agreement(self, models: Tensor, clients: IntArray) -> None:
        """Raise RuntimeError if the ranks are about to train from different models or clients."""
        checksums = torch.tensor(
            [compute_tensor_checksum(models), int(clients.sum()), len(clients)]
        )
        rank_zero_checksums = checksums.clone()
        with reraise_as_rank_error():
            dist.broadcast(rank_zero_checksums, 0)
        SENT_BYTES.add((self.size - 1) * rank_zero_checksums.nbytes)
        if not torch.equal(rank_zero_checksums, checksums):
            raise RuntimeError(
                f"rank {self.rank} computes a different model from rank 0; all processes need"
                " the same configuration, versions and kind of processor"
            )

    @reraise_as_rank_error()
    def _gather_numbers(self, numbers: Sequence[int]) -> list[list[int]]:
        """All-gather equally many integers from each rank, in rank order."""
        local = torch.tensor(numbers, dtype=torch.int64)
        parts = [torch.empty_like(local) for _ in range(self.size)]
        dist.all_gather(parts, local)
        SENT_BYTES.add(self.size * (self.size - 1) * local.nbytes)
        return [part.tolist() for part in parts]


class DistributedPopulation(ABC):
    """Base class of client populations that are divided between the ranks of a distributed run."""

    ranks: Ranks


def map_clients(
    population: object, clients: IntArray, compute: Callable[[IntArray], list[T]]
) -> list[T]:
    """Return one value for each client id, by calling `compute` on an array of ids.

    If `population` is a `DistributedPopulation`, each rank computes the values of its own clients
    and receives all others. Otherwise the result is `compute(clients)`.
    """
    if isinstance(population, DistributedPopulation):
        return population.ranks.map_clients(clients, compute)
    return compute(clients)


@reraise_as_rank_error()
def _wait_for_transfers(transfers: list[Any]) -> None:
    """Block until these asynchronous `torch.distributed` operations have finished."""
    for transfer in transfers:
        transfer.wait()


def _count_aligned_row_bytes(tensors: list[Tensor], num_rows: int) -> list[int]:
    """Return for each tensor the bytes that `num_rows` of its rows take, padded for alignment."""
    lengths = (num_rows * tensor[0].nbytes for tensor in tensors)
    return [length + -length % _ALIGNMENT for length in lengths]


def _split_into_typed_views(
    payload: Tensor, tensors: list[Tensor], num_rows: int
) -> Iterator[Tensor]:
    """Split the flat byte buffer `payload` into one typed view for each of `tensors`.

    Each view has `num_rows` rows, with the dtype and row shape of its tensor.
    """
    parts = payload.split(_count_aligned_row_bytes(tensors, num_rows))
    for part, tensor in zip(parts, tensors, strict=True):
        values = part.view(tensor.dtype)[: num_rows * tensor[0].numel()]
        yield values.view(num_rows, *tensor.shape[1:])
