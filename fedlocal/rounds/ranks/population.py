"""The clients of a run whose ranks each train, evaluate and store their own clients.

States travel between ranks in pieces of a few megabytes, or one by one where they are larger. All
ranks must call the functions that transfer states together.
"""

import mmap
import shutil
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.cohorts.client_table import Block, ClientTable, TableWriter
from fedlocal.rounds.cohorts.cohort import restrict_plan_members
from fedlocal.rounds.cohorts.population import InProcessPopulation, build_broadcast_receivers
from fedlocal.rounds.evaluations.evaluated_model import has_per_client_models, plan_evaluation
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.ranks.group import DistributedPopulation, Ranks, RoundFlags, all_gather_values
from fedlocal.rounds.run_state import RoundPlan, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.machine.buffer_pool import BufferPool
from fedlocal.vectors.rows import LazyRows
from fedlocal.vectors.running_sums import count_rows_per_block, is_too_large_to_stack
from fedlocal.vectors.trees import Tree, leaves, tree_map, unflatten_like

# Ids of some clients, [n], and their states, every tensor [n, ...].
StateChunk = tuple[IntArray, Tree]

# Alignment of torch's tensors; the rounding of a product may depend on where its memory begins.
ALIGNMENT = 64


@dataclass
class PreviousSums:
    """The sums of the latest round, which are the same on every rank.

    Attributes:
        count: The number of weighted sums for each kind of uploaded vector; None at the start.
        read_indices: For each kind, the indices of the sums that the server has read.
    """

    count: int | None = None
    read_indices: list[set[int]] = field(default_factory=list)

    def confirm_new_count(self, ranks: Ranks, count: int) -> None:
        """Confirm that the ranks agree, unless this one has as many sums as in the latest round.

        A sum has no tag, and gloo aborts a process whose sum meets one of another size.
        """
        if count != self.count:
            ranks.confirm_agreement()
        self.count = count


@dataclass(frozen=True)
class RankPopulation(InProcessPopulation, DistributedPopulation):
    """The clients of a distributed run, in which each process (rank) handles a subset of them.

    A rank stores only its own clients' states, in a `PartialTable`, unless clients have no state or
    callbacks may read all states. The results are the same either way. Training is implemented in
    `training.py`.

    Attributes:
        ranks: The process group.
        threads: The smallest number of threads of any rank.
        flags: The flags that travel with the updates.
        previous_sums: The sums of the latest round.
    """

    ranks: Ranks = field(kw_only=True)
    threads: int = field(default=1, kw_only=True)
    flags: RoundFlags = field(kw_only=True)
    previous_sums: PreviousSums = field(default_factory=PreviousSums, kw_only=True, compare=False)

    def revert(self, clients: ClientTable, before: ClientTable, ids: IntArray) -> ClientTable:
        """Restore the states of the clients `ids` from `before`, where this rank holds them."""
        local_ids = (
            self.ranks.select_local_clients(ids) if isinstance(clients, PartialTable) else ids
        )
        return super().revert(clients, before, local_ids) if len(local_ids) else clients

    def compute_gradients(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[IntArray, Tensor]:
        """Return the members' ids [S] and full gradients [S, P], gathered from all ranks."""
        shares = self.ranks.partition_clients(plan.members)
        local_gradients = sim.start.unsqueeze(0)
        if len(places := shares[self.ranks.rank]):
            _, local_gradients = super().compute_gradients(
                sim, state, restrict_plan_members(plan, places)
            )
        return plan.members, self.ranks.gather_rows(local_gradients.to(sim.start.dtype), shares)

    def compute_losses(self, sim: Simulation, state: RunState, ids: IntArray) -> FloatArray:
        """Return the training loss of each of these clients, gathered from all ranks."""
        compute = partial(super().compute_losses, sim, state)
        return np.array(self.ranks.map_clients(ids, lambda local: compute(local).tolist()))

    def collect_models(self, sim: Simulation, state: RunState) -> Tensor:
        """Return each client's model, [K, P]; as `LazyRows` if they depend on client states."""
        if not has_per_client_models(sim):
            return super().collect_models(sim, state)

        def compute(ids: IntArray) -> Tensor:
            return build_broadcast_receivers(
                sim, state, plan_evaluation(state, ids)
            ).compute_models()

        return cast(Tensor, LazyRows(np.arange(len(sim.clients)), compute))

    def collect_personal_parts(self, sim: Simulation, state: RunState) -> Tree:
        """Return all clients' personal parameters and buffers; only this rank's can be read."""
        return self.read_parts_lazily(sim, state)

    def compute_scores(
        self, sim: Simulation, state: RunState, ids: IntArray
    ) -> dict[int, ClientScore]:
        """Return these clients' test scores by id, gathered from all ranks."""
        compute = partial(super().compute_scores, sim, state)
        scores = self.ranks.map_clients(ids, lambda local: [*compute(local).values()])
        return dict(zip(ids.tolist(), scores, strict=True))


@dataclass(frozen=True, eq=False)
class PartialTable(ClientTable):
    """The states of the clients that belong to this rank. It refuses to read any other state."""

    ranks: Ranks

    def take(self, ids: IntArray) -> Tree:
        """Return the states of these clients; raise RuntimeError for another rank's client."""
        if len(self.ranks.select_local_clients(ids)) < len(ids):
            raise RuntimeError(f"rank {self.ranks.rank} reads the state of another rank's client")
        return super().take(ids)


def list_stored_clients(table: ClientTable) -> IntArray:
    """Return the ids of the clients with a state in the table; others have the initial state."""
    return np.flatnonzero(table.block >= 0)


def distribute_states(
    table: ClientTable,
    stored_ids: IntArray,
    ranks: Ranks,
    shard_by_rank: bool,
    offload_folder: str | None,
) -> ClientTable:
    """Send the client states from rank 0 to all ranks, and return this rank's new table of states.

    Args:
        table: On rank 0 the complete table; on the other ranks only its initial state is read.
        stored_ids: Ids of the clients that have a state in rank 0's table.
        ranks: The process group.
        shard_by_rank: Whether each rank gets only the states of its own clients.
        offload_folder: Folder for the states; None keeps them in memory.
    """
    empty = ClientTable.of(table.fresh, len(table))
    if table.is_empty:
        return empty
    targets: Iterable[tuple[int | None, IntArray]] = [(None, stored_ids)]
    if shard_by_rank:
        empty = PartialTable(empty.fresh, (), empty.block, empty.row, ranks)
        targets = enumerate(stored_ids[share] for share in ranks.partition_clients(stored_ids))
    pieces = (
        piece
        for target, ids in targets
        for piece in _transfer_states(table, ids, ranks, source_rank=0, target_rank=target)
    )
    return _store_state_chunks(empty, pieces, offload_folder, BufferPool())


def replicate_states(
    table: ClientTable,
    members: IntArray,
    ranks: Ranks,
    offload_folder: str | None,
    buffer_pool: BufferPool,
) -> ClientTable:
    """Exchange new client states after a round, so that every rank's full table is up to date.

    `table` has the new states of those `members` that this rank has trained, and the result also
    has those of the other ranks. See `_store_state_chunks` for the storage arguments.
    """
    shares = [members[share] for share in ranks.partition_clients(members)]
    pieces = _exchange_states(table, shares, ranks, target_rank=None)
    return _store_state_chunks(table, pieces, offload_folder, buffer_pool)


def collect_states(
    table: PartialTable, target_rank: int | None, state_store: ReceivedStateStore, stay_mapped: bool
) -> ClientTable:
    """Gather the client states of all ranks into one complete table, as for a checkpoint.

    Args:
        table: The states of this rank's clients.
        target_rank: The rank that receives the states; None for all.
        state_store: Stores the received states, unless they are small or its disk is nearly full.
        stay_mapped: Whether states in `state_store` are marked as offloaded, so that they stay on
            disk when the table is copied. False is allowed only for a table that is just written to
            a checkpoint.

    Returns:
        The complete table on a receiving rank, and `table` unchanged on the others.
    """
    shares = all_gather_values(list_stored_clients(table))
    pieces = _exchange_states(table, shares, table.ranks, target_rank)
    if target_rank not in (None, table.ranks.rank):
        # Consuming the generator sends this rank's states.
        for _ in pieces:
            pass
        return table
    count = sum(map(len, shares))
    # Other ranks, or the checkpoint, may write as much to the same disk.
    has_room = state_store.has_free_space(table.ranks.size * count * table.state_nbytes)
    if has_room and is_too_large_to_stack(count, table.state_nbytes // 4):
        received = [
            (ids, Block(rows, len(ids), stay_mapped)) for ids, rows in state_store.store(pieces)
        ]
    else:
        received = [
            (ids, Block(_copy_to_table_device(rows, table), len(ids), False))
            for ids, rows in pieces
        ]
    block = table.block.copy()
    row = table.row.copy()
    for number, (ids, _) in enumerate(received, len(table.blocks)):
        block[ids] = number
        row[ids] = np.arange(len(ids))
    return ClientTable(table.fresh, (*table.blocks, *(one for _, one in received)), block, row)


def _exchange_states(
    table: ClientTable, ids_by_rank: list[IntArray], ranks: Ranks, target_rank: int | None
) -> Iterator[StateChunk]:
    """Send every rank's client states to the rank `target_rank`, or to all ranks if it is None.

    `ids_by_rank` holds, for each rank, the ids of the clients whose states it sends from its
    `table`. All ranks must exhaust this generator.

    Yields:
        The chunks (client ids, states) that this rank receives from other ranks.
    """
    for source, ids in enumerate(ids_by_rank):
        if source == target_rank:
            continue
        for piece in _transfer_states(table, ids, ranks, source, target_rank):
            if source != ranks.rank:
                yield piece


def _transfer_states(
    table: ClientTable, ids: IntArray, ranks: Ranks, source_rank: int, target_rank: int | None
) -> Iterator[StateChunk]:
    """Send the states of clients `ids` from `source_rank` to `target_rank` (None: all ranks).

    A receiving rank yields chunks (client ids, states on the CPU). Other ranks yield nothing, but
    the sender must still exhaust the generator.
    """
    if target_rank is not None and ranks.rank not in (source_rank, target_rank):
        return
    chunk_size = 1 if table.has_large_states else count_rows_per_block(table.state_nbytes // 4)
    for first in range(0, len(ids), chunk_size):
        chunk_ids = ids[first : first + chunk_size]
        sent = [*leaves(table.take(chunk_ids))] if ranks.rank == source_rank else []
        tensors = ranks.transfer_tensors(sent, source_rank, target_rank)
        if target_rank in (None, ranks.rank):
            yield chunk_ids, unflatten_like(table.fresh, tensors)


def _store_state_chunks(
    table: ClientTable,
    chunks: Iterable[StateChunk],
    offload_folder: str | None,
    buffer_pool: BufferPool,
) -> ClientTable:
    """Write chunks (client ids, states) to a table of client states, and return the new table.

    The states are offloaded to disk if `offload_folder` names a folder. Otherwise `buffer_pool`
    provides the memory for large states.
    """
    writer = TableWriter(table, offload_folder, buffer_pool)
    for ids, states in chunks:
        writer.put(ids, _copy_to_table_device(states, table))
    return writer.flush()


def _copy_to_table_device(states: Tree, table: ClientTable) -> Tree:
    """Return a copy of client states on the device of the table.

    They are copied even on the same device, since they may be memory-mapped from a checkpoint.
    """
    return tree_map(lambda t, fresh: t.to(fresh.device, copy=True), states, table.fresh)


class _TensorLocation(NamedTuple):
    """The byte offset, shape and dtype of a tensor in a temporary file of client states."""

    offset: int
    shape: torch.Size
    dtype: torch.dtype


class ReceivedStateStore:
    """Temporary disk storage for the client states that a rank receives from other ranks.

    Each call of `store` writes one unnamed file, and returns the states as tensors that share one
    memory mapping. `evict` frees the pages that were read, so the states need not fit in memory.
    """

    def __init__(self, folder: str | Path | None) -> None:
        """Use this folder; None is the system's folder for temporary files."""
        self._folder = folder
        self._mappings: list[mmap.mmap] = []

    def has_free_space(self, nbytes: int) -> bool:
        """Return whether the folder's disk has so many free bytes."""
        return shutil.disk_usage(self._folder or gettempdir()).free > nbytes

    def store(self, pieces: Iterable[tuple[IntArray, Tree]]) -> list[tuple[IntArray, Tree]]:
        """Write (client ids, contiguous CPU states) pairs to a file; return them memory-mapped."""
        with TemporaryFile(dir=self._folder, prefix="fedlocal-") as file:
            written = []
            for ids, states in pieces:
                places = [_append_tensor(file, tensor) for tensor in leaves(states)]
                written.append((ids, tree_map(lambda _: None, states), places))
            # An empty file cannot be mapped.
            file.write(b"\0")
            file.flush()
            mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        self._mappings.append(mapping)
        stored = []
        for ids, structure, places in written:
            views = [_view_mapped_tensor(mapping, place) for place in places]
            stored.append((ids, unflatten_like(structure, views)))
        return stored

    def evict(self) -> None:
        """Remove the pages that were read from the process; a later read loads them again."""
        if not hasattr(mmap, "MADV_DONTNEED"):
            return
        for mapping in self._mappings:
            mapping.madvise(mmap.MADV_DONTNEED)


def _append_tensor(file: IO[bytes], tensor: Tensor) -> _TensorLocation:
    """Write a tensor's bytes at the next aligned offset, and return its location in the file."""
    file.write(bytes(-file.tell() % ALIGNMENT))
    place = _TensorLocation(file.tell(), tensor.shape, tensor.dtype)
    if tensor.numel():
        file.write(tensor.view(-1).view(torch.uint8).numpy().data)
    return place


def _view_mapped_tensor(mapping: mmap.mmap, location: _TensorLocation) -> Tensor:
    """Return the tensor at a location of the memory-mapped file, without copying it."""
    offset, shape, dtype = location
    if shape.numel() == 0:
        return torch.empty(shape, dtype=dtype)
    return torch.frombuffer(mapping, dtype=dtype, count=shape.numel(), offset=offset).view(shape)
