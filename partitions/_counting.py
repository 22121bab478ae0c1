"""Counts and lookups in a column of any length, without the copies that `numpy.unique` makes."""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .partition import IntArray

# Number of examples that are handled at a time.
BLOCK = 1 << 18


def iter_block_slices(count: int) -> Iterator[slice]:
    """Yield consecutive slices of `BLOCK` indices that cover 0..count-1.

    Processing a long array in such blocks bounds the memory of temporary arrays.
    """
    return (slice(first, first + BLOCK) for first in range(0, count, BLOCK))


def count_value_occurrences(column: NDArray[Any]) -> tuple[NDArray[Any], IntArray]:
    """Return the distinct values of a column [n] in increasing order, and how often each occurs.

    >>> [each.tolist() for each in count_value_occurrences(np.array([7, 5, 7]))]
    [[5, 7], [1, 2]]
    """
    parts = [
        np.unique(column[part], return_counts=True)
        for part in iter_block_slices(max(len(column), 1))
    ]
    block_values, counts = map(np.concatenate, zip(*parts, strict=True))
    values, value_indices = np.unique(block_values, return_inverse=True)
    totals = np.zeros(len(values), dtype=np.int64)
    np.add.at(totals, value_indices, counts)
    return values, totals


def encode_and_count_classes(labels: NDArray[Any]) -> tuple[NDArray[Any], IntArray]:
    """Return each example's class as 0..C-1 in a small type, [n], and the classes' sizes, [C].

    `labels` holds the labels of n examples. Its C distinct values are numbered in increasing order,
    and these numbers are stored in a narrow unsigned dtype to save memory.

    >>> [each.tolist() for each in encode_and_count_classes(np.array([7, 5, 7]))]
    [[1, 0, 1], [1, 2]]
    """
    values, sizes = count_value_occurrences(labels)
    codes = np.empty(len(labels), np.min_scalar_type(len(values)))
    for part in iter_block_slices(len(labels)):
        codes[part] = values.searchsorted(labels[part])
    return codes, sizes


def draw_permutation(count: int, rng: np.random.Generator) -> NDArray[Any]:
    """Return `rng.permutation(count)`, as int32 where that suffices."""
    order = np.arange(count, dtype=np.int32 if count < 2**31 else np.int64)
    rng.shuffle(order)
    return order


def build_client_ids(num_clients: int) -> NDArray[Any]:
    """Return 0..num_clients-1 in a small integer type, for arrays with one entry per example.

    The narrow dtype saves memory when the ids are repeated to give the client of every example.
    """
    return np.arange(num_clients, dtype=np.min_scalar_type(-int(num_clients)))
