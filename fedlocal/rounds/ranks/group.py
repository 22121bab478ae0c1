"""Collective communication between the ranks of a run, on `torch.distributed`.

All ranks must call the methods that communicate, and in the same order.
"""

import pickle
import zlib
from abc import ABC
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from fedlocal.objective.network.frozen import compute_tensor_checksum
from fedlocal.rounds.ranks.transfers import (
    SENT_BYTES,
    reraise_as_rank_error,
    start_all_gather,
    start_all_reduce,
    start_gathering_numbers,
)
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_warning_log
from fedlocal.vectors.trees import Tree, leaves, unflatten_like

# Bytes of the largest number; each tensor in a payload begins at a multiple.
_ALIGNMENT = 16

# Numbers the checks of each process group. The number enters the tag, so that the unfinished
# transfers of a failed run do not meet those of a new run.
_CHECK_NUMBERS = WeakKeyDictionary[Any, Iterator[int]]()


@reraise_as_rank_error()
def broadcast_from_rank_zero[T](value: T) -> T:
    """Return the value of rank 0 on every rank."""
    values = [value]
    dist.broadcast_object_list(values)
    if dist.get_rank():
        return values[0]
    pickle.dump(value, SENT_BYTES)
    return value


@reraise_as_rank_error()
def all_gather_values[T](value: T) -> list[T]:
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
        keeps_updates_on_device: Whether NCCL connects the ranks within one host. Packing a message
            on the CPU then takes longer than sending a dense vector.
        agreement: The check that must pass before this view waits for a gather or a sum.
        cpu_group: The same ranks' process group for CPU tensors; None for the default group.
    """

    rank: int
    size: int
    exchange_device: torch.device
    group: Any = None
    keeps_updates_on_device: bool = False
    agreement: AgreementCheck | None = None
    cpu_group: Any = None

    def start_agreement_check(self, models: Tensor, clients: IntArray) -> Ranks:
        """Start to compare the ranks' models and cohorts; return the view for their round."""
        return replace(self, agreement=AgreementCheck(models, clients))

    def confirm_agreement(self) -> None:
        """Wait for the check, if any; raise RuntimeError if the models or cohorts differ."""
        if self.agreement is not None:
            self.agreement.confirm()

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

    def map_clients[T](self, clients: IntArray, compute: Callable[[IntArray], list[T]]) -> list[T]:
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

    def start_sum(self, part: Tensor) -> Callable[[], Tensor]:
        """Start to sum a tensor over the ranks; return a function that waits for the sum."""
        wait = start_all_reduce(self._prepare_payload(part), self.group)
        return self._confirm_before(lambda: wait().to(part.device))

    def start_max(self, numbers: Sequence[int]) -> Callable[[], list[int]]:
        """Start to share numbers; return a function that waits for their maxima over the ranks."""
        wait = self._start_gathering_numbers(numbers)
        return lambda: [max(column) for column in zip(*wait(), strict=True)]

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

    def start_gathering_bytes(
        self, payload: Tensor, lengths: list[int] | None = None
    ) -> Callable[[], list[Tensor]]:
        """Start an all-gather of bytes; return a function that waits for the bytes of each rank.

        Args:
            payload: The bytes of this rank.
            lengths: Each rank's number of bytes; None exchanges these numbers first.
        """
        if lengths is None:
            wait_for_lengths = self._start_gathering_numbers([len(payload)])
            lengths = [length for (length,) in wait_for_lengths()]
        wait = start_all_gather(self._prepare_payload(payload), lengths, self.group, self._tag)
        return self._confirm_before(wait)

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
        group = self.cpu_group
        shapes_and_dtypes: list[Any] = [[(t.shape, t.dtype) for t in tensors]]
        if target is None:
            dist.broadcast_object_list(shapes_and_dtypes, group=group, group_src=source)
        elif self.rank == source:
            dist.send_object_list(shapes_and_dtypes, group=group, group_dst=target)
        else:
            dist.recv_object_list(shapes_and_dtypes, group=group, group_src=source)
        if self.rank != source:
            tensors = [torch.empty(shape, dtype=dtype) for shape, dtype in shapes_and_dtypes[0]]
        for data in (t.view(-1).view(torch.uint8) for t in tensors if t.numel()):
            if target is None:
                dist.broadcast(data, group=group, group_src=source)
            elif self.rank == source:
                dist.send(data, group=group, group_dst=target)
            else:
                dist.recv(data, group=group, group_src=source)
            SENT_BYTES.add(len(data) * (self.size - 1 if target is None else 1))
        return tensors

    @property
    def _tag(self) -> int:
        return 0 if self.agreement is None else self.agreement.tag

    def _start_gathering_numbers(self, numbers: Sequence[int]) -> Callable[[], list[list[int]]]:
        return self._confirm_before(start_gathering_numbers(numbers, self._tag, self.cpu_group))

    def _prepare_payload(self, tensor: Tensor) -> Tensor:
        """Return the tensor on the exchange device, once it is safe to send it."""
        if self.exchange_device.type != "cpu":
            # NCCL has no tags, and would hang on the unequal lengths of different cohorts.
            self.confirm_agreement()
        return tensor.to(self.exchange_device).contiguous()

    def _confirm_before[T](self, wait: Callable[[], T]) -> Callable[[], T]:
        """Return a wait that first confirms the agreement, without which it would never end."""

        def confirm_and_wait() -> T:
            self.confirm_agreement()
            return wait()

        return confirm_and_wait


class DistributedPopulation(ABC):
    """Base class of client populations that are divided between the ranks of a distributed run."""

    ranks: Ranks


def map_clients[T](
    population: object, clients: IntArray, compute: Callable[[IntArray], list[T]]
) -> list[T]:
    """Return one value for each client id, by calling `compute` on an array of ids.

    If `population` is a `DistributedPopulation`, each rank computes the values of its own clients
    and receives all others. Otherwise the result is `compute(clients)`.
    """
    if isinstance(population, DistributedPopulation):
        return population.ranks.map_clients(clients, compute)
    return compute(clients)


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


class AgreementCheck:
    """The comparison of the ranks' models and cohorts; all ranks must create it together.

    Attributes:
        tag: The tag for transfers that start before `confirm`. Ranks that disagree have different
            tags, because gloo aborts a process that receives more bytes than it expects.
    """

    def __init__(self, models: Tensor, clients: IntArray) -> None:
        """Start to send the checksums of this rank."""
        cohort_checksum = zlib.crc32(clients.astype(np.int64).tobytes())
        checksums = [compute_tensor_checksum(models), models.nbytes, cohort_checksum]
        number = next(_CHECK_NUMBERS.setdefault(dist.group.WORLD, count()))
        # A tag has 31 bits.
        self.tag = zlib.crc32(f"{number} {checksums}".encode()) >> 1
        self._wait = start_gathering_numbers(checksums)
        self._checksums_by_rank: list[list[int]] = []

    def confirm(self) -> None:
        """Wait for the checksums of all ranks, and raise RuntimeError if they differ."""
        self._checksums_by_rank = self._checksums_by_rank or self._wait()
        for rank, checksums in enumerate(self._checksums_by_rank):
            if checksums != self._checksums_by_rank[0]:
                raise RuntimeError(
                    f"rank {rank} computes a different model from rank 0; all processes need"
                    " the same configuration, versions and kind of processor"
                )


class RoundFlags:
    """Gives every rank the maximum of each flag over the ranks.

    All ranks must add the same flags in the same order, and call `send` and `receive` together.
    """

    def __init__(self) -> None:
        self._readers: list[Callable[[], int]] = []
        self._maxima: list[int] = []
        self._wait: Callable[[], list[int]] | None = None

    def add(self, read_local_value: Callable[[], int]) -> Callable[[], int]:
        """Add a flag; return a function that gives its maximum at the latest `receive`."""
        index = len(self._readers)
        self._readers.append(read_local_value)
        return lambda: self._maxima[index]

    def send(self, ranks: Ranks) -> None:
        """Read the flags of this rank, and start their transfer."""
        self._wait = self._start_transfer(ranks)

    def receive(self, ranks: Ranks) -> None:
        """Wait for the flags that were sent; without a `send`, exchange them now."""
        wait = self._wait or self._start_transfer(ranks)
        self._wait = None
        self._maxima = wait()

    def _start_transfer(self, ranks: Ranks) -> Callable[[], list[int]]:
        return ranks.start_max([read() for read in self._readers])
