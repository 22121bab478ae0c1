"""Tables that hold the states of one rank's clients, and the transfer of states between ranks.

States travel in pieces of a few megabytes, or one by one where they are larger. All ranks must call
the functions of this module together.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np

from fedlocal.rounds.client_table import Block, ClientTable
from fedlocal.rounds.ranks.group import Ranks, gather_values
from fedlocal.rounds.ranks.state_file import StateFile
from fedlocal.rounds.table_writer import TableWriter
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.buffer_pool import BufferPool
from fedlocal.vectors.running_sums import count_rows_per_block, is_too_large_to_stack
from fedlocal.vectors.trees import Tree, leaves, tree_map, unflatten_like

# Ids of some clients, [n], and their states, every tensor [n, ...].
StateChunk = tuple[IntArray, Tree]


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
    """Return the ids of the clients whose states are not the initial one."""
    return np.flatnonzero(table.block >= 0)


def distribute_states(
    table: ClientTable, stored: IntArray, ranks: Ranks, divides: bool, spill: str | None
) -> ClientTable:
    """Return this rank's table, with copies of states from the table of rank 0.

    Args:
        table: On rank 0 the complete table; on the other ranks only its initial state is read.
        stored: `list_stored_clients` of rank 0's table.
        ranks: The ranks.
        divides: Whether each rank gets only the states of its own clients.
        spill: Folder for the states; None keeps them in memory.
    """
    empty = ClientTable.of(table.fresh, len(table))
    if table.is_empty:
        return empty
    targets: Iterable[tuple[int | None, IntArray]] = [(None, stored)]
    if divides:
        empty = PartialTable(empty.fresh, (), empty.block, empty.row, ranks)
        targets = enumerate(stored[share] for share in ranks.partition_clients(stored))
    pieces = (
        piece
        for target, ids in targets
        for piece in _transfer_states(table, ids, ranks, source=0, target=target)
    )
    return _store_state_chunks(empty, pieces, spill, BufferPool())


def replicate_states(
    table: ClientTable, members: IntArray, ranks: Ranks, spill: str | None, pool: BufferPool
) -> ClientTable:
    """Return a complete table with the new states of the members that other ranks have trained."""
    shares = [members[share] for share in ranks.partition_clients(members)]
    pieces = _exchange_states(table, shares, ranks, target=None)
    return _store_state_chunks(table, pieces, spill, pool)


def collect_states(
    table: PartialTable, target: int | None, file: StateFile, stay_mapped: bool
) -> ClientTable:
    """Return the complete table on one rank or on all ranks, and `table` on the others.

    Args:
        table: This rank's table.
        target: The rank that receives the states; None for all.
        file: Stores the received states, unless they are small or its disk is nearly full.
        stay_mapped: See `Block.spilled`; only a checkpoint may have mapped blocks without it.
    """
    shares = gather_values(list_stored_clients(table))
    pieces = _exchange_states(table, shares, table.ranks, target)
    if target not in (None, table.ranks.rank):
        # Consuming the generator sends this rank's states.
        for _ in pieces:
            pass
        return table
    count = sum(map(len, shares))
    # Other ranks, or the checkpoint, may write as much to the same disk.
    has_room = file.has_free_space(table.ranks.size * count * table.state_nbytes)
    if has_room and is_too_large_to_stack(count, table.state_nbytes // 4):
        received = [(ids, Block(rows, len(ids), stay_mapped)) for ids, rows in file.store(pieces)]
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
    table: ClientTable, shares: list[IntArray], ranks: Ranks, target: int | None
) -> Iterator[StateChunk]:
    """Let each rank send the states of its share; yield those that arrive from other ranks."""
    for source, ids in enumerate(shares):
        if source == target:
            continue
        for piece in _transfer_states(table, ids, ranks, source=source, target=target):
            if source != ranks.rank:
                yield piece


def _transfer_states(
    table: ClientTable, ids: IntArray, ranks: Ranks, source: int, target: int | None
) -> Iterator[StateChunk]:
    """Send states to one rank, or to all if `target` is None; yield them there, on the CPU."""
    if target is not None and ranks.rank not in (source, target):
        return
    chunk_size = 1 if table.has_large_states else count_rows_per_block(table.state_nbytes // 4)
    for first in range(0, len(ids), chunk_size):
        chunk_ids = ids[first : first + chunk_size]
        sent = [*leaves(table.take(chunk_ids))] if ranks.rank == source else []
        tensors = ranks.transfer_tensors(sent, source, target)
        if target in (None, ranks.rank):
            yield chunk_ids, unflatten_like(table.fresh, tensors)


def _store_state_chunks(
    table: ClientTable, pieces: Iterable[StateChunk], spill: str | None, pool: BufferPool
) -> ClientTable:
    """Return the table with these states written to it; on disk if `spill` names a folder."""
    writer = TableWriter(table, spill, pool)
    for ids, states in pieces:
        writer.put(ids, _copy_to_table_device(states, table))
    return writer.flush()


def _copy_to_table_device(states: Tree, table: ClientTable) -> Tree:
    """Return a copy of states on the table's device, which is not mapped from a checkpoint."""
    return tree_map(lambda t, fresh: t.to(fresh.device, copy=True), states, table.fresh)
