"""Running weighted sums of rows, used instead of a stack of those rows."""

from collections.abc import Callable, Container, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

# Numbers in the largest stack that is held whole and summed by one matrix product.
MAX_STACK_ELEMENTS = 1 << 22
# Numbers in the rows that are added at once; a longer row is added by itself.
BLOCK = 1 << 20
# Units of rounding by which two vectors of weights may differ and still be proportional.
PROPORTIONALITY_ULPS = 8

# Selects rows of a stack. A slice needs neither a copy to the device nor an indexing kernel.
Places = slice | Tensor

OTHER_WEIGHTS_MESSAGE = (
    "the updates were added up with other weights than those that are asked for; return these"
    " weights from the component's sum_weights"
)


def is_too_large_to_stack(num_rows: int, row_length: int) -> bool:
    """Return whether a matrix of this shape would have more than `MAX_STACK_ELEMENTS` elements.

    Above this limit, vectors such as client updates are processed in blocks instead of stacked.
    """
    return num_rows * row_length > MAX_STACK_ELEMENTS


def count_rows_per_block(row_length: int) -> int:
    """Return how many vectors of length `row_length` to process at once when summing in blocks.

    To bound memory, a block has at most `BLOCK` elements, but always at least one vector.
    """
    return max(1, BLOCK // max(row_length, 1))


def split_row_indices(num_rows: int, row_length: int) -> list[NDArray[np.int64]]:
    """Split the row indices of a matrix of this shape into consecutive blocks to bound memory.

    A matrix of at most `MAX_STACK_ELEMENTS` elements gives a single block.

    >>> [block.tolist() for block in split_row_indices(3, MAX_STACK_ELEMENTS // 2)]
    [[0], [1], [2]]
    """
    indices = np.arange(num_rows)
    if not is_too_large_to_stack(num_rows, row_length):
        return [indices]
    width = count_rows_per_block(row_length)
    return np.split(indices, indices[width::width])


def write_rows(stack: Tensor, places: Places, rows: Tensor) -> None:
    """Copy rows [n, ...] to n places of a stack [S, ...]."""
    if isinstance(places, slice):
        stack[places] = rows
    else:
        stack.index_copy_(0, places, rows)


def drop_proportional_weights(
    weights: Sequence[Tensor], compare: Callable[[Tensor, Tensor], bool] | None = None
) -> list[Tensor]:
    """Return the weight vectors without those that are positive multiples of an earlier vector.

    Proportional weights give the same weighted sum up to a factor, so only one sum is needed.
    `compare` replaces `are_proportional`.

    >>> weights = [torch.tensor([0.5, 0.5]), torch.ones(2), torch.tensor([0.2, 0.8])]
    >>> drop_proportional_weights(weights)
    [tensor([0.5000, 0.5000]), tensor([0.2000, 0.8000])]
    """
    compare = compare or are_proportional
    unique: list[Tensor] = []
    for one in weights:
        if not any(compare(one, other) for other in unique):
            unique.append(one)
    return unique


class PartialSums(NamedTuple):
    """The m weighted sums of n rows of a stack, which another process joins with the other rows'.

    Attributes:
        weights: The weights of these rows in each sum, [m, n].
        totals: The sums, m tensors in the shape of a row.
        lengths: Euclidean norm of each row, [n].
    """

    weights: Tensor
    totals: list[Tensor]
    lengths: Tensor


class RunningSums:
    """An accumulator of weighted sums of S rows, such as client updates, that stores no rows.

    To save memory, aggregation rules receive it in place of the stacked tensor [S, ...]. It
    supports `trees.weighted_mean`, `lengths.l2_norm`, `len` and `mean(0)`, provided that the
    requested weights are proportional to a weight vector that was given in advance.

    Each weight vector is scaled to a maximum of 1 while rows are added, and a sum is rescaled when
    it is read. Rounding depends on the order and the blocks in which rows are added.

    Attributes:
        lengths: Euclidean norm of each row that was added, [S].
        read_indices: Indices of the weight vectors whose sums have been read.

    >>> sums = RunningSums([torch.ones(2)])
    >>> sums.add(torch.tensor([1]), torch.tensor([[3.0, 4.0]]), torch.tensor([5.0]))
    >>> sums.add(torch.tensor([0]), torch.tensor([[1.0, 0.0]]), torch.tensor([1.0]))
    >>> sums.weighted(torch.tensor([0.5, 0.5])), sums.lengths
    (tensor([2., 2.]), tensor([1., 5.]))
    """

    def __init__(self, weights: Sequence[Tensor]) -> None:
        """Keep one sum for each vector of weights [S]."""
        self._relative_weights = [_normalize_by_max(one) for one in weights]
        self.lengths = torch.zeros_like(weights[0])
        self.read_indices: set[int] = set()
        self._added = torch.zeros_like(weights[0], dtype=torch.bool)
        # Rows that `_added` does not show yet; only `reweigh` needs that mask.
        self._unmarked: list[Places] = []
        self._totals: list[Tensor] = []
        self._dtype = weights[0].dtype
        # By the index of a sum, the function that adds the rows of other processes to it.
        self._pending: dict[int, Callable[[Tensor], Tensor]] = {}
        # By the index of a sum that `start_all_reduce` has started, the function that waits for it.
        self._waits: dict[int, Callable[[], Tensor]] = {}

    def __len__(self) -> int:
        """Return S, the number of rows."""
        return len(self.lengths)

    def add(self, places: Places, rows: Tensor, lengths: Tensor) -> None:
        """Add rows [n, ...], given their places in the stack and their norms, [n]."""
        # Sums of float16 would overflow.
        wide = torch.promote_types(rows.dtype, torch.float32)
        if not self._totals:
            self._dtype = rows.dtype
            self._totals = self._create_totals(rows[0], wide)
        write_rows(self.lengths, places, lengths)
        self._unmarked.append(places)
        for total, shares in zip(self._totals, self._relative_weights, strict=True):
            if len(rows) == 1:
                total.addcmul_(rows[0], shares[places][0].to(wide))
            else:
                # A copy: the rounding of a product may depend on where its memory begins.
                factors = shares[places].to(wide, copy=True)
                total.add_(torch.tensordot(factors, rows.to(wide), dims=1))

    def build_partial(self, places: Places) -> PartialSums:
        """Return the sums on the host; `places` are those of all rows that were added.

        A sum is left out if its weights of these rows are zero, or a multiple of an earlier sum's.
        """
        weights = [one[places].cpu() for one in self._relative_weights]
        kept = drop_proportional_weights([one for one in weights if one.any()] or weights)
        pairs = zip(weights, self._totals, strict=True)
        totals = [total.cpu() for one, total in pairs if any(one is other for other in kept)]
        return PartialSums(torch.stack(kept), totals, self.lengths[places].cpu())

    def add_partial(self, places: Places, partial: PartialSums, dtype: torch.dtype) -> None:
        """Add the sums of the rows at these places, which had the type `dtype`.

        Raises:
            ValueError: The weights of these rows in a sum are no multiple of any in `partial`.
        """
        device = self.lengths.device
        totals = [total.to(device) for total in partial.totals]
        if not self._totals:
            self._dtype = dtype
            self._totals = self._create_totals(totals[0], totals[0].dtype)
        write_rows(self.lengths, places, partial.lengths.to(device))
        self._unmarked.append(places)
        for total, shares in zip(self._totals, self._relative_weights, strict=True):
            index, factor = _find_multiple(shares[places].cpu(), partial.weights)
            total.add_(totals[index], alpha=factor)

    def clear(self) -> None:
        """Remove the rows that were added; the sums keep their shape."""
        for tensor in (*self._totals, self.lengths, self._added):
            tensor.zero_()
        self._unmarked.clear()

    def start_all_reduce(
        self,
        start_sum: Callable[[Tensor], Callable[[], Tensor]],
        indices: Container[int] | None = None,
    ) -> None:
        """Start summing over the processes asynchronously; `all_reduce` waits for the results.

        Args:
            start_sum: Starts the all-reduce of a tensor, and returns a function that waits for it.
            indices: The sums to start, unless they have started already; None for all.
        """
        for index, total in enumerate(self._totals):
            if index not in self._waits and (indices is None or index in indices):
                self._waits[index] = start_sum(total)

    def all_reduce(self, lengths: Tensor, add_up: Callable[[Tensor], Tensor]) -> None:
        """Include the rows that other processes have added with the same weights.

        Args:
            lengths: Norms of all rows, [S].
            add_up: Returns the sum of a tensor over the processes. It is called when a sum that
                has not started is first read, so that an unused sum is never sent.
        """
        self.lengths = lengths
        for index in range(len(self._totals)):
            if index in self._waits:
                self._totals[index] = self._waits.pop(index)()
            else:
                self._pending[index] = add_up

    def reweigh(self, weights: Sequence[Tensor]) -> None:
        """Replace the weights [S] of each sum, and rescale what has been accumulated so far.

        Raises:
            ValueError: The weights of the rows that were already added have changed by more than a
                common factor.
        """
        while self._unmarked:
            self._added[self._unmarked.pop()] = True
        before = self._relative_weights
        self._relative_weights = [_normalize_by_max(one) for one in weights]
        for total, old, new in zip(self._totals, before, self._relative_weights, strict=True):
            old = old[self._added]
            new = new[self._added]
            if torch.equal(old, new):
                continue
            factor = (new / old)[old.abs().argmax()]
            # Powers of a quotient lose more than a few units of rounding.
            if ((factor * old - new).abs() > torch.finfo(new.dtype).eps ** 0.5).any():
                raise ValueError(
                    "the weights of updates that were added up have changed by more than a common"
                    " factor; remove ReadsSums from the bases of the component"
                )
            total.mul_(factor)

    def weighted(self, weights: Tensor) -> Tensor:
        """Return the sum of the rows with these weights [S], as a new tensor.

        Raises:
            ValueError: The weights are not a multiple of the weights of any kept sum.
        """
        for index, total in enumerate(self._totals):
            if self._has_weights(index, weights):
                self.read_indices.add(index)
                if (add_up := self._pending.pop(index, None)) is not None:
                    total = self._totals[index] = add_up(total)
                return self._rescale(total, weights)
        raise ValueError(OTHER_WEIGHTS_MESSAGE)

    def mean(self, dim: int) -> Tensor:
        """Return the mean of the rows; `dim` is 0."""
        assert dim == 0, "only sums over the rows are kept"
        return self.weighted(torch.full_like(self.lengths, 1 / len(self)))

    def _has_weights(self, index: int, weights: Tensor) -> bool:
        """Return whether the sum with this index has a multiple of these weights."""
        return are_proportional(weights, self._relative_weights[index])

    def _create_totals(self, row: Tensor, dtype: torch.dtype) -> list[Tensor]:
        """Return zeros in the shape of `row` for each vector of weights."""
        return [row.new_zeros(row.shape, dtype=dtype) for _ in self._relative_weights]

    def _rescale(self, total: Tensor, weights: Tensor) -> Tensor:
        """Turn a sum with relative weights into the sum with `weights`, their multiple."""
        return (total * _compute_max_abs_or_one(weights).to(total.dtype)).to(self._dtype)


class DeviceSums(RunningSums):
    """Running sums of one process, in which the GPU finds the sum that has the requested weights.

    So the host does not wait for a comparison, and `weighted` cannot raise an error. The caller
    must read `found` before it uses any result.

    Attributes:
        found: For each call of `weighted`, whether a sum had its weights, [].
    """

    def __init__(self, weights: Sequence[Tensor]) -> None:
        super().__init__(weights)
        self.found: list[Tensor] = []

    def weighted(self, weights: Tensor) -> Tensor:
        matches = _match_weights(weights, torch.stack(self._relative_weights))
        is_found, first = matches.max(0, keepdim=True)
        self.found.append(is_found[0])
        totals = self._stack if len(self._stack) == 1 else self._stack.index_select(0, first)
        return self._rescale(totals[0], weights)

    def _create_totals(self, row: Tensor, dtype: torch.dtype) -> list[Tensor]:
        self._stack = row.new_zeros((len(self._relative_weights), *row.shape), dtype=dtype)
        return [*self._stack]


# A stack [S, ...], or what stands for it.
Rows = Tensor | RunningSums


def _compute_max_abs_or_one(weights: Tensor) -> Tensor:
    """Return the largest absolute weight as a scalar, or 1 if all are zero, for safe division."""
    largest = weights.abs().max()
    return torch.where(largest == 0, 1.0, largest)


def _normalize_by_max(weights: Tensor) -> Tensor:
    """Divide the weights by their largest absolute value; all-zero weights stay zero."""
    return weights / _compute_max_abs_or_one(weights)


def _find_multiple(weights: Tensor, candidates: Tensor) -> tuple[int, float]:
    """Return the index of the vector in `candidates` [m, n] that a factor turns into `weights` [n].

    Raises:
        ValueError: There is none, although the weights are finite.

    >>> _find_multiple(torch.tensor([0.0, 1.0]), torch.tensor([[1.0, 1.0], [0.0, 0.5]]))
    (1, 2.0)
    """
    if not weights.isfinite().all():
        return 0, torch.nan
    # Powers of a quotient lose more than a few units of rounding.
    allowed = torch.finfo(weights.dtype).eps ** 0.5
    weights = weights.double()
    candidates = candidates.double()
    # The largest weight gives the most precise factor.
    largest = weights.abs().argmax()
    factors = (weights[largest] / candidates[:, largest]).nan_to_num(0, 0, 0)
    errors = (factors[:, None] * candidates - weights).abs().amax(1).nan_to_num(torch.inf)
    index = int(errors.argmin())
    if errors[index] > allowed:
        raise ValueError(OTHER_WEIGHTS_MESSAGE)
    return index, float(factors[index])


def are_proportional(a: Tensor, b: Tensor) -> bool:
    """Return whether two weight vectors are equal up to a positive factor and rounding."""
    return bool(_match_weights(a, _normalize_by_max(b)))


def _match_weights(weights: Tensor, relative: Tensor) -> Tensor:
    """Return a mask [...] of the vectors [..., S] of maximum 1 that `weights` is a multiple of."""
    allowed = PROPORTIONALITY_ULPS * torch.finfo(weights.dtype).eps
    expected = relative.to(weights.dtype)
    return torch.isclose(_normalize_by_max(weights), expected, allowed, 0, equal_nan=True).all(-1)
