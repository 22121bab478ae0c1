"""Collect rows that arrive in parts into a stack, sums or blocks, without a second copy."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.running_sums import RunningSums
from fedlocal.vectors.trees import Tree, concatenate, leaves, take, tree_map

# Indices of rows in a stack.
RowIndices = NDArray[np.int64]


class StackBuilder:
    """A builder of stacked tensors whose rows arrive a few at a time and in any order.

    It allocates the result once, so it needs less memory than concatenating all rows at the end.

    Attributes:
        rows: The result, a tensor [count, ...] or a nested tuple of such tensors. It is None at
            first, and is complete once `put` has received every row.
    """

    def __init__(self, count: int) -> None:
        """Prepare for `count` rows in total."""
        self._count = count
        self.rows: Tree = None

    def put(self, places: RowIndices, rows: Tree) -> None:
        """Store rows [n, ...] at the indices [n]; a complete, ordered stack is not copied."""
        if len(places) == self._count and places.tolist() == [*range(self._count)]:
            self.rows = rows
            return
        if self.rows is None:
            self.rows = tree_map(lambda t: t.new_empty(self._count, *t.shape[1:]), rows)
        ids = torch.from_numpy(places)
        for whole, part in zip(leaves(self.rows), leaves(rows), strict=True):
            whole.index_copy_(0, ids.to(whole.device), part)


def assemble_rows(indexed_batches: Iterable[tuple[RowIndices, Tree]], num_rows: int) -> Tree:
    """Stack batches of rows, which may come in any order, into tensors of `num_rows` rows.

    Args:
        indexed_batches: Pairs of n positions in the result and the rows for these positions. The
            rows are a tensor [n, ...] or a nested tuple of such tensors.
        num_rows: Total number of rows. Together, the pairs must cover every position.

    >>> assemble_rows([(np.array([1]), torch.tensor([5])), (np.array([0]), torch.tensor([7]))], 2)
    tensor([7, 5])
    """
    stack = StackBuilder(num_rows)
    for indices, rows in indexed_batches:
        stack.put(indices, rows)
        # Free them before the next part is made.
        del rows
    return stack.rows


def accumulate_weighted_sum(
    indexed_batches: Iterable[tuple[RowIndices, Tensor]], weights: Tensor
) -> RunningSums:
    """Accumulate the weighted sum of rows that come in batches, without stacking all rows.

    Args:
        indexed_batches: Pairs of n indices into `weights` and the corresponding rows [n, ...].
        weights: One weight for each row of all batches.
    """
    sums = RunningSums([weights])
    for indices, rows in indexed_batches:
        add_rows_to_sums(sums, torch.from_numpy(indices).to(rows.device), rows)
    return sums


def add_rows_to_sums(sums: RunningSums, indices: Tensor, rows: Tensor) -> None:
    """Add n rows, such as client updates, to weighted sums in place, and record their L2 norms.

    `indices` [n] are the positions of `rows` [n, ...] among all rows, and select their weights.
    """
    sums.add(indices, rows, l2_norm(rows.reshape(len(rows), -1).to(sums.lengths.dtype)))


class RowReorderBuffer:
    """A reorder buffer that takes tensor rows in any order and releases them in fixed blocks.

    The blocks are consecutive runs of `width` row indices from `order`. A block is released once it
    and all earlier blocks are complete, so sums over blocks do not depend on the arrival order.

    >>> blocks = RowReorderBuffer(order=np.array([2, 0, 1]), width=2)
    >>> [*blocks.add_and_pop_blocks(np.array([0, 1]), torch.tensor([10, 11]))]
    []
    >>> [rows.tolist() for _, rows in blocks.add_and_pop_blocks(np.array([2]), torch.tensor([12]))]
    [[12, 10], [11]]
    """

    def __init__(self, order: RowIndices, width: int) -> None:
        """Expect the row indices `order` [S] in blocks of `width`; the last may be smaller."""
        self._order = order
        self._width = width
        self._rank = np.argsort(order)
        self._waiting: dict[int, list[tuple[RowIndices, Tree]]] = defaultdict(list)
        self._next = 0

    def add_and_pop_blocks(
        self, indices: RowIndices, rows: Tree
    ) -> Iterator[tuple[RowIndices, Tree]]:
        """Add rows [n, ...], and yield (indices, rows) of the next complete blocks in order."""
        ranks = self._rank[indices]
        if self._width == 1 == len(indices) and ranks[0] == self._next and not self._waiting:
            # The usual case of large models, whose clients arrive one by one and in order.
            self._next += 1
            yield indices, rows
            return
        by_rank = np.argsort(ranks)
        blocks, firsts = np.unique(ranks[by_rank] // self._width, return_index=True)
        for block, picked in zip(blocks.tolist(), np.split(by_rank, firsts[1:]), strict=True):
            self._waiting[block].append((ranks[picked], pick_rows(rows, picked)))
            while (complete := self._pop_next_block()) is not None:
                yield complete

    def _pop_next_block(self) -> tuple[RowIndices, Tree] | None:
        """Remove the next block and return its indices and rows; None if it is incomplete."""
        indices = self._order[self._next * self._width :][: self._width]
        parts = self._waiting.get(self._next, [])
        if not parts or sum(len(ranks) for ranks, _ in parts) < len(indices):
            return None
        del self._waiting[self._next]
        self._next += 1
        if len(indices) == 1:
            return indices, parts[0][1]
        # Always a copy: the rounding of a product may depend on where its memory begins.
        ranks, rows = zip(*parts, strict=True)
        return indices, pick_rows(concatenate([*rows]), np.argsort(np.concatenate(ranks)))


def pick_rows(rows: Tree, indices: RowIndices) -> Tree:
    """Index every tensor of a nested tuple along its first axis with the non-empty `indices`.

    Consecutive increasing indices give views; other indices give copies.
    """
    if (np.diff(indices) == 1).all():
        return take(rows, slice(int(indices[0]), int(indices[-1]) + 1))
    return take(rows, torch.from_numpy(indices))
