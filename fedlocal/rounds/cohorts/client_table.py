"""The states of all clients, in a table.

Each round appends its states to the table as blocks of rows; the table maps a client to the block
and row of its newest state. Memory grows with the number of clients that have participated. No
tensor of a table is ever written to, and older tables remain valid unless they are `released`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain
from math import prod
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.utils.arrays import IntArray
from fedlocal.utils.machine.buffer_pool import BufferPool
from fedlocal.vectors.running_sums import split_row_indices
from fedlocal.vectors.trees import Tree, concatenate, leaves, take, tree_map

# Asynchronous clients add one block each, and one file each if states are offloaded to disk.
MAX_BLOCKS = 1000
# A state of at least this many bytes gets a separate block, which is freed on replacement.
LARGE_STATE_BYTES = 1 << 20

# A new table takes time for each of the K clients, so it is made once this many bytes of new
# states per client are waiting.
FLUSH_BYTES_PER_CLIENT = 64


class Block(NamedTuple):
    """A storage unit of `ClientTable`: the states of several clients, stacked one per row.

    Attributes:
        states: The stacked states, every tensor [size, ...].
        size: Number of rows.
        spilled: Whether the states are memory-mapped from files, and therefore on the CPU
            regardless of the run's device.
    """

    states: Tree
    size: int
    spilled: bool


@dataclass(frozen=True, eq=False)
class ClientTable:
    """An immutable table with the latest state of each of K clients.

    Aggregation rules also use it for their per-client state.

    Attributes:
        fresh: Initial state of a client, every tensor [...]; all states are returned on its device.
        blocks: The stored states, stacked in blocks with one row per client.
        block: Index of the block that holds each client's state, [K]; -1 for a client that still
            has the initial state.
        row: Row of each client within its block, [K]; 0 for a client without a block.
    """

    fresh: Tree
    blocks: tuple[Block, ...]
    block: IntArray
    row: IntArray

    @classmethod
    def of(cls, fresh: Tree, num_clients: int) -> ClientTable:
        """Create a table in which every client has the initial state `fresh`."""
        zeros = np.zeros(num_clients, dtype=np.int64)
        return cls(fresh, blocks=(), block=zeros - 1, row=zeros)

    def __len__(self) -> int:
        """Return K, the number of clients."""
        return len(self.block)

    @cached_property
    def is_empty(self) -> bool:
        """True if the clients are stateless."""
        return next(leaves(self.fresh), None) is None

    @cached_property
    def state_nbytes(self) -> int:
        """Bytes of one client's state."""
        return sum(tensor.nbytes for tensor in leaves(self.fresh))

    @property
    def has_large_states(self) -> bool:
        """True if each state needs a separate block, so that it can be freed independently."""
        return self.state_nbytes >= LARGE_STATE_BYTES

    def take(self, ids: IntArray) -> Tree:
        """Return the states of these clients, every tensor [S, ...]. Read only: they may be shared.

        >>> table = ClientTable.of(torch.zeros(2), num_clients=1000)
        >>> table = table.put(np.array([7, 9]), torch.ones(2, 2))
        >>> table.take(np.array([9, 8])).tolist()
        [[1.0, 1.0], [0.0, 0.0]]
        """
        if self.is_empty:
            return self.fresh
        block = self.block[ids]
        row = self.row[ids]
        if len(ids) == 1 and (source := self._get_block(int(block[0]))).size == 1:
            # The usual case of large states.
            return self._move_to_device(source.states)
        used_blocks, source_indices = np.unique(block, return_inverse=True)
        sources = [self._get_block(number) for number in used_blocks.tolist()]
        if len(sources) == 1 and np.array_equal(row, np.arange(sources[0].size)):
            # All rows of one block in order need no copy.
            return self._move_to_device(sources[0].states)
        locations = list(zip(source_indices.tolist(), row.tolist(), strict=True))
        spilled = any(source.spilled for source in sources)

        def gather_rows(*parts: Tensor) -> Tensor:
            rows = [parts[number][index] for number, index in locations]
            return torch.stack([one.cpu() for one in rows] if spilled else rows)

        states = tree_map(gather_rows, *[source.states for source in sources])
        return self._move_to_device(states)

    def everyone(self) -> Tree:
        """Return the states of all clients, every tensor [K, ...]."""
        return self.take(np.arange(len(self)))

    def put(self, ids: IntArray, states: Tree, spill: str | None = None) -> ClientTable:
        """Return a table with new states of these clients.

        Args:
            ids: Distinct client ids, [S].
            states: Their states, every tensor [S, ...]; the table takes ownership.
            spill: Folder for the rows; None keeps them in memory.
        """
        if len(ids) == 0 or self.is_empty:
            return self
        new_block = len(self.blocks)
        block = self.block.copy()
        row = self.row.copy()
        block[ids] = new_block
        row[ids] = np.arange(len(ids))

        # Compact the table: the live rows of dropped blocks move to the new block.
        sizes = np.array([*(old.size for old in self.blocks), len(ids)])
        # The last bin counts clients without a block.
        live_rows = np.bincount(block % (new_block + 2), minlength=new_block + 2)[: new_block + 1]
        max_blocks = len(self) + 1 if self.has_large_states and spill is None else MAX_BLOCKS
        is_dropped = np.append(_select_blocks_to_drop(sizes, live_rows, max_blocks), False)
        moved_ids = np.flatnonzero(is_dropped[block])
        parts: Iterable[Tree] = [states]
        if len(moved_ids):
            block[moved_ids] = new_block
            row[moved_ids] = len(ids) + np.arange(len(moved_ids))
            # A few at a time: offloaded rows are copied from file to file.
            chunks = split_row_indices(len(moved_ids), self.state_nbytes // 4)
            parts = chain(parts, (self.take(moved_ids[rows]) for rows in chunks))
        blocks = (*self.blocks, _create_block(parts, len(ids) + len(moved_ids), spill))

        # Renumber the remaining blocks.
        kept = np.flatnonzero(~is_dropped[:-1])
        new_index = np.full(new_block + 2, -1)
        new_index[kept] = np.arange(len(kept))
        kept_blocks = tuple(blocks[i] for i in kept)
        return replace(self, blocks=kept_blocks, block=new_index[block], row=row)

    def put_blocks(
        self, blocks: Sequence[tuple[IntArray, Tree]], spill: str | None = None
    ) -> ClientTable:
        """Return a table with new states, with one block for each pair of ids and states."""
        if not blocks or self.is_empty:
            return self
        *leading, (last_ids, last_states) = blocks
        block = self.block.copy()
        row = self.row.copy()
        for number, (ids, _) in enumerate(leading, len(self.blocks)):
            block[ids] = number
            row[ids] = np.arange(len(ids))
        new_blocks = (_create_block([states], len(ids), spill) for ids, states in leading)
        table = replace(self, blocks=(*self.blocks, *new_blocks), block=block, row=row)
        return table.put(last_ids, last_states, spill)

    @contextmanager
    def expendable(self) -> Iterator[None]:
        """Let `released` invalidate this table in the context, to free old states early."""
        vars(self)["is_expendable"] = True
        try:
            yield
        finally:
            del vars(self)["is_expendable"]

    def released(self) -> ClientTable:
        """Move the states to a new table, and invalidate this table if it is `expendable`.

        A state is then freed as soon as `put` has replaced it, although callers still refer to this
        table. Reading it raises AttributeError, and never gives the states of half a round.
        """
        successor = replace(self)
        if "is_expendable" in vars(self) and not self.is_empty:
            del vars(self)["blocks"]
        return successor

    @property
    def is_released(self) -> bool:
        """True if `released` has invalidated this table."""
        return "blocks" not in vars(self)

    def only(self, part: Callable[[Tree], Tree]) -> ClientTable:
        """Return a table of the part of each state that `part` selects, without copying tensors."""
        blocks = tuple(block._replace(states=part(block.states)) for block in self.blocks)
        return replace(self, fresh=part(self.fresh), blocks=blocks)

    def to(self, device: torch.device) -> ClientTable:
        """Return a copy on this device; offloaded blocks stay in their files."""

        def copy(t: Tensor) -> Tensor:
            # Outside the heap, which would keep the memory of the states that are replaced.
            stays_on_cpu = t.is_cpu and torch.device(device).type == "cpu"
            return BufferPool().copy(t) if stays_on_cpu else t.to(device, copy=True)

        blocks = tuple(
            block if block.spilled else block._replace(states=tree_map(copy, block.states))
            for block in self.blocks
        )
        return replace(self, fresh=tree_map(copy, self.fresh), blocks=blocks)

    def in_files(self, spill: str) -> ClientTable:
        """Return the table with all of its rows offloaded to files in the folder `spill`."""
        blocks = (b if b.spilled else _create_block([b.states], b.size, spill) for b in self.blocks)
        return replace(self, blocks=tuple(blocks))

    def _get_block(self, number: int) -> Block:
        """Return the block with this index; for -1, a one-row block with the initial state."""
        if number >= 0:
            return self.blocks[number]
        return Block(tree_map(lambda t: t.unsqueeze(0), self.fresh), 1, spilled=False)

    def _move_to_device(self, states: Tree) -> Tree:
        """Move states to the table's device."""
        return tree_map(lambda t, like: t.to(like.device), states, self.fresh)


def _select_blocks_to_drop(
    block_sizes: IntArray, live_row_counts: IntArray, max_blocks: int
) -> NDArray[np.bool_]:
    """Choose the blocks of stacked client states to free when the table is compacted.

    A row is live if it holds a client's latest state, and outdated otherwise. Blocks without a live
    row are always dropped. The emptiest blocks follow until at most half of all rows are outdated.
    If `max_blocks` old blocks still remain, the smaller half of them is dropped too.

    Args:
        block_sizes: Number of rows in each block, [B].
        live_row_counts: Number of rows in each block that hold a client's latest state, [B].
        max_blocks: Limit on the number of blocks.

    Returns:
        A mask of the blocks to drop, [B]. The caller moves their live rows to the newest block.
    """
    is_dropped = live_row_counts == 0
    emptiest = np.argsort(live_row_counts / block_sizes, kind="stable")
    # Rows stored after dropping the first, the first two, ... of them.
    stored_rows = block_sizes.sum() - np.cumsum((block_sizes - live_row_counts)[emptiest])
    if block_sizes.sum() > 2 * live_row_counts.sum():
        is_dropped[emptiest[: 1 + np.count_nonzero(stored_rows > 2 * live_row_counts.sum())]] = True
    remaining = np.flatnonzero(~is_dropped)[:-1]
    if len(remaining) >= max_blocks:
        smallest_first = remaining[np.argsort(live_row_counts[remaining], kind="stable")]
        is_dropped[smallest_first[: len(remaining) // 2]] = True
    return is_dropped


def _create_block(stacked_states: Iterable[Tree], size: int, offload_folder: str | None) -> Block:
    """Concatenate stacks of client states into one storage block with `size` rows in total.

    The block is memory-mapped from files in `offload_folder`, or stays in memory if that is None.
    """
    if offload_folder is not None:
        states = concatenate_on_disk(iter(stacked_states), size, Path(offload_folder))
        return Block(states, size, spilled=True)
    first, *others = stacked_states
    return Block(concatenate([first, *others]) if others else first, size, spilled=False)


def concatenate_on_disk(chunks: Iterator[Tree], num_rows: int, folder: Path) -> Tree:
    """Concatenate chunks of client states into tensors that are memory-mapped from temporary files.

    Each of `chunks` is a tree of tensors [n, ...], and `num_rows` is their total number of rows.

    A file lives as long as its tensor. The files are unlinked before this returns, so a killed
    process leaves nothing behind. They are filled by write() and not through the mapping, so that a
    full disk raises OSError and not a bus error.
    """

    def map_file(t: Tensor, file: IO[bytes]) -> Tensor:
        shape = num_rows, *t.shape[1:]
        if t.numel() == 0:
            return torch.empty(shape, dtype=t.dtype)
        file.flush()
        return torch.from_file(file.name, size=prod(shape), dtype=t.dtype).view(shape)

    first = next(chunks)
    with ExitStack() as stack:
        new_file = partial(NamedTemporaryFile, dir=folder, prefix="fedlocal-")
        files = tree_map(lambda _: stack.enter_context(new_file()), first)
        for part in chain([first], chunks):
            tree_map(lambda t, file: t.detach().cpu().numpy().tofile(file), part, files)
        return tree_map(map_file, first, files)


class TableWriter:
    """Writes new client states to a `ClientTable` in batches, as groups of clients finish training.

    Each write produces a new table. The writer keeps only the latest, so that replaced states can
    be freed. Other threads may `take` the states of clients that have not been `put`.
    """

    def __init__(self, table: ClientTable, spill: str | None, pool: BufferPool) -> None:
        self._table = table
        self._spill = spill
        self._pool = pool
        self._pending_blocks: list[tuple[IntArray, Tree]] = []
        self._num_pending = 0
        self.uses_pool = table.has_large_states and spill is None

    def take(self, ids: IntArray) -> Tree:
        """Return the states of these clients before the round, every tensor [n, ...]."""
        return self._table.take(ids)

    def put(self, ids: IntArray, states: Tree) -> None:
        """Store the new states of these clients, every tensor [n, ...]."""
        if self._table.is_empty:
            return
        if self.uses_pool:
            for index in range(len(ids)):
                row = slice(index, index + 1)
                self._pending_blocks.append(
                    (ids[row], tree_map(self._pool.ensure_pooled, take(states, row)))
                )
        else:
            self._pending_blocks.append((ids, states))
        self._num_pending += len(ids)
        pending_bytes = self._num_pending * self._table.state_nbytes
        if pending_bytes >= FLUSH_BYTES_PER_CLIENT * len(self._table):
            self.flush()

    def flush(self) -> ClientTable:
        """Write the pending states, and return the updated table."""
        self._table = self._table.put_blocks(self._pending_blocks, self._spill)
        self._pending_blocks = []
        self._num_pending = 0
        return self._table
