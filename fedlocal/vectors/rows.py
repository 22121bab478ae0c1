"""The rows of a cohort without a second copy: collected in parts, computed on demand or shared."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.running_sums import Places, Rows, RunningSums, write_rows
from fedlocal.vectors.transfers import copy_to_device
from fedlocal.vectors.trees import Tree, concatenate, leaves, take, tree_map, weighted_mean

# Indices of rows in a stack.
RowIndices = NDArray[np.int64]


def find_slice(indices: RowIndices) -> slice | None:
    """Return the slice that selects these indices; None unless they are consecutive.

    >>> find_slice(np.array([2, 3])), find_slice(np.array([3, 2]))
    (slice(2, 4, None), None)
    """
    values = indices.tolist()
    first = values[0] if values else 0
    stop = first + len(values)
    return slice(first, stop) if values == [*range(first, stop)] else None


def locate_rows(indices: RowIndices, device: torch.device) -> Places:
    """Return what selects these rows of a tensor on `device`, without a wait for the device."""
    return find_slice(indices) or copy_to_device(torch.from_numpy(indices), device)


class RowLocator:
    """`locate_rows` for rows that come in a known order, which is copied to the device once."""

    def __init__(self, order: RowIndices) -> None:
        """Expect these distinct indices, a few at a time. Other indices only cost a copy."""
        self._order = order
        self._ranks = {index: rank for rank, index in enumerate(order.tolist())}
        self._copy = cache(partial(copy_to_device, torch.from_numpy(order)))

    def locate(self, indices: RowIndices, device: torch.device) -> Places:
        """Return what selects these rows of a tensor on `device`."""
        if places := find_slice(indices):
            return places
        first = self._ranks.get(int(indices[0]), 0)
        expected = slice(first, first + len(indices))
        if np.array_equal(indices, self._order[expected]):
            return self._copy(device)[expected]
        return locate_rows(indices, device)


class StackBuilder:
    """A builder of stacked tensors whose rows arrive a few at a time and in any order.

    It allocates the result once, so it needs less memory than concatenating all rows at the end.

    Attributes:
        rows: The result, a tensor [count, ...] or a nested tuple of such tensors. It is None at
            first, and is complete once `put` has received every row.
    """

    def __init__(self, count: int, order: RowIndices | None = None) -> None:
        """Prepare for `count` rows in total; `order` [count] is their likely order, if known."""
        self._count = count
        self._locate = locate_rows if order is None else RowLocator(order).locate
        self.rows: Tree = None

    def put(self, places: RowIndices, rows: Tree) -> None:
        """Store rows [n, ...] at the indices [n]; a complete, ordered stack is not copied."""
        if len(places) == self._count and places.tolist() == [*range(self._count)]:
            self.rows = rows
            return
        if self.rows is None:
            self.rows = tree_map(lambda t: t.new_empty(self._count, *t.shape[1:]), rows)
        located: dict[torch.device, Places] = {}
        for whole, part in zip(leaves(self.rows), leaves(rows), strict=True):
            if whole.device not in located:
                located[whole.device] = self._locate(places, whole.device)
            write_rows(whole, located[whole.device], part)


def assemble_rows(
    indexed_batches: Iterable[tuple[RowIndices, Tree]],
    num_rows: int,
    order: RowIndices | None = None,
) -> Tree:
    """Stack batches of rows, which may come in any order, into tensors of `num_rows` rows.

    Each batch is a pair of n positions in the result and their rows, a tree of tensors [n, ...].
    Together, the batches must cover every position. If they come in the `order` [num_rows], their
    positions need only one copy to a GPU.

    >>> assemble_rows([(np.array([1]), torch.tensor([5])), (np.array([0]), torch.tensor([7]))], 2)
    tensor([7, 5])
    """
    stack = StackBuilder(num_rows, order)
    for indices, rows in indexed_batches:
        stack.put(indices, rows)
        # Free them before the next part is made.
        del rows
    return stack.rows


def accumulate_weighted_sum(
    indexed_batches: Iterable[tuple[RowIndices, Tensor]], weights: Tensor
) -> RunningSums:
    """Accumulate the weighted sum of rows that come in batches, without stacking all rows.

    Each batch is a pair of n indices into `weights` and the corresponding rows [n, ...].
    """
    sums = RunningSums([weights])
    for indices, rows in indexed_batches:
        add_rows_to_sums(sums, locate_rows(indices, rows.device), rows)
    return sums


def add_rows_to_sums(sums: RunningSums, places: Places, rows: Tensor) -> None:
    """Add n rows, such as client updates, to weighted sums in place, and record their L2 norms.

    `places` are the positions of `rows` [n, ...] among all rows, and select their weights.
    """
    sums.add(places, rows, l2_norm(rows.reshape(len(rows), -1).to(sums.lengths.dtype)))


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
        is_next = find_slice(ranks) == slice(self._next, self._next + len(ranks))
        if self._width == 1 and is_next and not self._waiting:
            # The usual case of large models, whose clients arrive in order.
            for row in range(len(indices)):
                self._next += 1
                one = slice(row, row + 1)
                yield indices[one], rows if len(indices) == 1 else take(rows, one)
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
    if places := find_slice(indices):
        return take(rows, places)
    ids = torch.from_numpy(indices)

    def pick(whole: Tree) -> Tree:
        if not isinstance(whole, Tensor) or whole.is_cpu:
            return whole[ids]
        # The host would wait for the copy of the indices.
        return torch.stack([whole[index] for index in indices.tolist()])

    return tree_map(pick, rows)


@dataclass(frozen=True, eq=False)
class LazyRows:
    """A substitute for stacked tensors [S, ...] that computes rows only when they are indexed.

    It avoids holding one row per client, such as a whole model, for all S clients at once.

    Attributes:
        ids: Identifier of each row, such as a client id, [S].
        make: Function from n identifiers to their rows: a tensor [n, ...] or a tuple of such
            tensors.

    >>> squares = LazyRows(np.array([2, 3, 4]), lambda ids: torch.from_numpy(ids**2))
    >>> take(squares, slice(2)), take(squares, 2)
    (tensor([4, 9]), tensor(16))
    """

    ids: NDArray[np.int64]
    make: Callable[[NDArray[np.int64]], Tree]

    def __len__(self) -> int:
        """Return S, the number of rows."""
        return len(self.ids)

    def __getitem__(self, rows: Tensor | NDArray[np.int64] | slice | int) -> Tree:
        """Compute the selected rows."""
        if isinstance(rows, int):
            return take(self.make(self.ids[rows : rows + 1]), 0)
        return self.make(self.ids[np.asarray(rows.tolist()) if isinstance(rows, Tensor) else rows])


def materialize_rows(rows: Tree) -> Tree:
    """Compute and stack all rows of a `LazyRows`; return any other value unchanged."""
    if not isinstance(rows, LazyRows):
        return rows
    indices = (np.array([place]) for place in range(len(rows)))
    return assemble_rows(((one, rows[one]) for one in indices), len(rows))


@dataclass(frozen=True)
class LazyAttribute:
    """A descriptor that delays an expensive conversion of an attribute until it is read.

    For example, a run's result stacks the clients' parameters only if the user accesses them.

    Attributes:
        name: Key under which the value is stored in the instance's `__dict__`.
        make: Conversion whose result replaces the stored value. It is called on every read, so it
            must return an already converted value unchanged.
    """

    name: str
    make: Callable[[Tree], Tree]

    def __set__(self, owner: object, value: Tree) -> None:
        vars(owner)[self.name] = value

    def __get__(self, owner: object, kind: type | None = None) -> Tree:
        if owner is None:
            return self
        vars(owner)[self.name] = self.make(vars(owner)[self.name])
        return vars(owner)[self.name]


@dataclass(frozen=True, eq=False)
class SharedRows:
    """A deduplicated form of a tensor [K, ...] whose K rows have only G distinct values.

    It saves memory when many clients have the same model. Indexing it gives the same rows as
    indexing the full tensor, `distinct[index]`.

    Attributes:
        distinct: The distinct rows, each stored once, [G, ...].
        index: For each row of the full tensor, its position in `distinct`, [K].

    >>> rows = SharedRows(torch.tensor([[1.0], [2.0]]), torch.tensor([0, 0, 1]))
    >>> len(rows), rows[1:]
    (3, tensor([[1.],
            [2.]]))
    """

    distinct: Tensor
    index: Tensor

    def __len__(self) -> int:
        """Return K, the number of rows."""
        return len(self.index)

    def __getitem__(self, rows: Tree) -> Tensor:
        """Return these rows of the stack."""
        return self.distinct[self.index[rows]]


def unwrap_shared_rows(tree: Tree) -> Tree:
    """Replace each `SharedRows` in a tree with its distinct rows, and keep the other leaves."""
    return tree_map(lambda leaf: leaf.distinct if isinstance(leaf, SharedRows) else leaf, tree)


def materialize_shared_rows(tree: Tree) -> Tree:
    """Expand each `SharedRows` in a tree to the full tensor, and keep the other leaves."""
    return tree_map(lambda leaf: leaf[:] if isinstance(leaf, SharedRows) else leaf, tree)


class QuotientWeights(NamedTuple):
    """Overflow-safe coefficients of the weighted sum of w_i * row_i / d_i over S rows.

    Typically row_i is the update of client i, w_i is its aggregation weight, and the divisor d_i is
    the sum of its local learning rates. A row with d_i = 0 counts as zero.

    Attributes:
        weights: w_i / d_i times the smallest divisor, [S]; 1 / d_i would overflow in float16.
        min_divisor: The smallest positive d_i, [].

    >>> divisors = torch.tensor([2.0, 0.0, 4.0])
    >>> QuotientWeights.from_divisors(torch.ones(3), divisors).sum(torch.ones(3, 1))
    tensor([0.7500])
    """

    weights: Tensor
    min_divisor: Tensor

    @classmethod
    def from_divisors(cls, weights: Tensor, divisors: Tensor) -> QuotientWeights:
        """Combine the weights w [S] and the divisors d [S] of S rows."""
        unit = torch.where(divisors > 0, divisors, torch.inf).min()
        return cls(torch.where(divisors > 0, weights * (unit / divisors), 0.0), unit)

    def sum(self, rows: Rows) -> Tensor:
        """Return the sum of w_i * row_i / d_i, [S, P] -> [P]."""
        return weighted_mean(rows, self.weights) / self.min_divisor
