"""Assign examples to clients: group and count them, divide counts, and fill small clients.

Shares become whole numbers of examples with an exact total, since rounding each share by itself
would lose or invent examples.

Clients below a minimum size are filled, because redrawing until every client is large enough
changes the distribution of the split and may never end. Moving a few examples always succeeds, and
changes nothing where no client is too small. At a small alpha most clients are too small, so a
mixture of classes in them would undo the skew.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ._validation import check_at_least
from .partition import IntArray, Partition

# Number of examples that are handled at a time.
BLOCK = 1 << 18


def _shuffle_within_groups(keys: NDArray[Any], rng: np.random.Generator) -> IntArray:
    """Return all positions grouped by increasing key, in random order within a key.

    This is `argsort(keys)` with ties broken at random. `keys` holds one value per example, such as
    its class or its client.

    >>> _shuffle_within_groups(np.array([1, 0, 1, 0]), np.random.default_rng(0)).tolist()
    [1, 3, 2, 0]
    """
    shuffled = draw_permutation(len(keys), rng)
    return shuffled[np.argsort(keys[shuffled], kind="stable")]


def assign_by_client_sizes(sizes: IntArray, rng: np.random.Generator) -> NDArray[Any]:
    """Assign examples at random to clients of these sizes [K]; return each one's client, [n]."""
    in_order = np.repeat(build_client_ids(len(sizes)), sizes)
    owners = np.empty_like(in_order)
    owners[rng.permutation(len(owners))] = in_order
    return owners


def assign_by_class_counts(codes: IntArray, counts: IntArray, rng: np.random.Generator) -> IntArray:
    """Assign examples at random so that each client gets its count of every class.

    `codes` [n] are the classes as 0..C-1. `counts` [C, K] are the examples of class c for client i;
    its rows sum to the sizes of the classes. The result is the client of each example, [n].
    """
    num_classes, num_clients = counts.shape
    order = _shuffle_within_groups(codes, rng)
    clients = np.tile(build_client_ids(num_clients), num_classes)
    owners = np.empty(len(codes), dtype=clients.dtype)
    owners[order] = np.repeat(clients, counts.ravel())
    return owners


def iter_block_slices(count: int) -> Iterator[slice]:
    """Yield consecutive slices of `BLOCK` indices that cover 0..count-1, to bound temporaries."""
    return (slice(first, first + BLOCK) for first in range(0, count, BLOCK))


def count_value_occurrences(column: NDArray[Any]) -> tuple[NDArray[Any], IntArray]:
    """Return the distinct values of a column [n] in increasing order, and how often each occurs.

    >>> [each.tolist() for each in count_value_occurrences(np.array([7, 5, 7]))]
    [[5, 7], [1, 2]]
    """
    blocks = iter_block_slices(max(len(column), 1))
    parts = [np.unique(column[block], return_counts=True) for block in blocks]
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
    """Return 0..num_clients-1 in a small integer type, for arrays with one entry per example."""
    return np.arange(num_clients, dtype=np.min_scalar_type(-int(num_clients)))


def split_evenly(total: int | IntArray, parts: int) -> IntArray:
    """Return `parts` whole numbers that sum to `total` and differ by at most one, largest first.

    If `total` is an array [K, 1], each of its entries is split, and the result is [K, parts].

    >>> split_evenly(7, 3).tolist()
    [3, 2, 2]
    """
    return total // parts + (np.arange(parts) < total % parts).astype(np.int64)


def split_proportionally(
    totals: ArrayLike, shares: NDArray[np.float64], shifts: ArrayLike = 0.0
) -> IntArray:
    """Split each total by the shares along the last axis, cutting at their cumulative sum.

    The results [..., K] are integers that are about proportional to `shares` [..., K], and that sum
    exactly to `totals` [...]. The shares do not need to sum to 1. `shifts` [...], each in
    (-0.5, 0.5), move the cuts before they are rounded.

    >>> split_proportionally(10, np.array([0.25, 0.5, 0.25])).tolist()
    [2, 6, 2]
    """
    cumulative_shares = np.cumsum(shares, axis=-1)
    cuts = cumulative_shares / cumulative_shares[..., -1:] * np.asarray(totals)[..., None]
    rounded = np.rint(cuts + np.asarray(shifts)[..., None])
    return np.diff(rounded, axis=-1, prepend=0).astype(np.int64)


def split_evenly_with_caps(caps: IntArray, total: int) -> IntArray:
    """Split `total` into whole numbers as evenly as possible, each at most its entry of `caps`.

    The largest entries are lowered to one common level; `total` must not exceed the sum of caps.

    >>> split_evenly_with_caps(np.array([9, 1, 5]), 10).tolist()
    [5, 1, 4]
    """
    low = 0
    high = int(caps.max())
    while low < high:
        middle = (low + high + 1) // 2
        if np.minimum(caps, middle).sum() <= total:
            low = middle
        else:
            high = middle - 1
    counts = np.minimum(caps, low)
    counts[np.flatnonzero(caps > low)[: total - counts.sum()]] += 1
    return counts


def draw_dirichlet_shares(
    rng: np.random.Generator, concentrations: NDArray[np.float64], rows: int
) -> NDArray[np.float64]:
    """Draw `rows` Dirichlet vectors, [rows, len(concentrations)], for any positive parameters."""
    # Outside this range numpy underflows or overflows to all-zero shares. At its ends the
    # distribution is already at its limits: one share of 1, or equal shares.
    return rng.dirichlet(np.clip(concentrations, 1e-100, 1e15), size=rows)


def enforce_min_size(
    owners: IntArray,
    num_clients: int,
    min_size: int,
    rng: np.random.Generator,
    classes: IntArray | None = None,
) -> Partition:
    """Return a partition in which every client holds at least `min_size` examples.

    The largest clients give up random examples, and shrink to one common size. A small client gets
    those of its own main class while they last, and otherwise those of as few classes and donors as
    their order allows. No example moves if no client is below `min_size`.

    `owners` [n] are the examples' clients, and `classes` [n] their classes as 0..C-1; None if the
    scheme has no label skew to keep. `min_size` is capped at n // num_clients.

    >>> enforce_min_size(np.zeros(9, dtype=np.int64), 2, 3, np.random.default_rng(0))
    Partition(2 clients, sizes 3 to 6)
    """
    check_at_least("min_size", min_size, 0)
    sizes = np.bincount(owners, minlength=num_clients)
    missing = np.maximum(min(min_size, len(owners) // num_clients) - sizes, 0)
    if not missing.any():
        return Partition.from_owners(owners, num_clients)
    new_sizes = split_evenly_with_caps(sizes, len(owners) - int(missing.sum()))
    # Each client keeps the first of its shuffled examples, and gives up the rest.
    run_lengths = np.c_[new_sizes, sizes - new_sizes].ravel()
    is_surplus = np.tile([False, True], len(sizes))
    surplus = _shuffle_within_groups(owners, rng)[np.repeat(is_surplus, run_lengths)]
    # One entry for each missing example.
    receivers = np.repeat(np.arange(num_clients), missing)
    if classes is not None:
        surplus = surplus[np.argsort(classes[surplus], kind="stable")]
        is_small = missing[owners] > 0
        wanted = _find_main_classes(owners[is_small], classes[is_small], num_clients)[receivers]
        receivers = receivers[_match_classes(classes[surplus], wanted)]
    owners = owners.copy()
    owners[surplus] = receivers
    partition = Partition.from_owners(owners, num_clients)
    partition.num_filled = int(np.count_nonzero(missing))
    return partition


def _find_main_classes(owners: IntArray, classes: IntArray, num_clients: int) -> IntArray:
    """Return each client's most frequent class, [K]; -1 for a client without examples."""
    num_classes = int(classes.max(initial=0)) + 1
    pairs, counts = np.unique(owners.astype(np.int64) * num_classes + classes, return_counts=True)
    clients, held = np.divmod(pairs[np.lexsort((counts, pairs // num_classes))], num_classes)
    is_last = np.diff(clients, append=num_clients) > 0
    main = np.full(num_clients, -1)
    main[clients[is_last]] = held[is_last]
    return main


def _match_classes(offered: IntArray, wanted: IntArray) -> IntArray:
    """Return for each of the sorted `offered` classes [m] the entry of `wanted` [m] that gets it.

    Entries get their class while it lasts. The others get what remains, in order.

    >>> _match_classes(np.array([0, 0, 1, 2]), np.array([-1, 2, 2, 0])).tolist()
    [3, 0, 2, 1]
    """
    order = np.argsort(wanted, kind="stable")
    wanted = wanted[order]
    places = np.searchsorted(offered, wanted) + np.arange(len(wanted))
    places -= np.searchsorted(wanted, wanted)
    is_served = places < np.searchsorted(offered, wanted, side="right")
    matches = np.full(len(offered), -1)
    matches[places[is_served]] = order[is_served]
    matches[matches < 0] = np.sort(order[~is_served])
    return matches
