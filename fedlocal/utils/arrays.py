"""Type aliases for NumPy arrays, and indices of examples that need little memory.

A dataset may have hundreds of millions of token windows. NumPy returns indices as int64, and its
set operations make several copies of their input. The functions here return int32 where it
suffices, and their temporary arrays are small.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

IntArray = NDArray[np.int64]
FloatArray = NDArray[np.float64]

Rows = NDArray[np.signedinteger[Any]]

# Number of examples that are handled at a time.
BLOCK = 1 << 18


def iterate_row_slices(count: int) -> Iterator[slice]:
    """Yield consecutive slices of at most `BLOCK` indices that together cover `range(count)`."""
    return (slice(first, min(first + BLOCK, count)) for first in range(0, count, BLOCK))


def _choose_index_dtype(count: int) -> type[np.signedinteger[Any]]:
    """Return int32 if it suffices to index `count` rows, and otherwise int64."""
    return np.int32 if count < 2**31 else np.int64


def make_row_indices(count: int) -> Rows:
    """Return the array of indices 0 to `count` - 1, as int32 if possible, to save memory."""
    return np.arange(count, dtype=_choose_index_dtype(count))


def find_true_indices(mask: NDArray[np.bool_]) -> Rows:
    """Return the indices at which a mask [n] is true, in increasing order."""
    rows = np.empty(np.count_nonzero(mask), _choose_index_dtype(len(mask)))
    filled = 0
    for part in iterate_row_slices(len(mask)):
        found = part.start + np.flatnonzero(mask[part])
        rows[filled : filled + len(found)] = found
        filled += len(found)
    return rows


def encode_and_count_groups(column: NDArray[Any]) -> tuple[NDArray[Any], NDArray[np.int64]]:
    """Encode a column of n group labels as integers, and count the examples of each group.

    Returns:
        Each example's index among the G sorted distinct labels, [n], in a small unsigned dtype; and
        the number of examples with each label, [G].

    >>> [each.tolist() for each in encode_and_count_groups(np.array([7, 5, 7]))]
    [[1, 0, 1], [1, 2]]
    """
    values, sizes = np.unique(column, return_counts=True)
    codes = np.empty(len(column), np.min_scalar_type(len(values)))
    for part in iterate_row_slices(len(column)):
        codes[part] = values.searchsorted(column[part])
    return codes, sizes
