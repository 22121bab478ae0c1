"""Statistics of a partition: heterogeneity, sizes and redundancy.

They are reported for every run, since one alpha gives very different splits on different datasets.
"""

from collections.abc import Iterator
from itertools import pairwise
from operator import itemgetter
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ._assignment import BLOCK, count_value_occurrences, iter_block_slices
from .partition import IntArray, Partition

# Examples per matrix product; counts of that size are exact in float32, which is fast.
_EXAMPLES_PER_PRODUCT = 8192


def sizes(partition: Partition) -> IntArray:
    """Return the number of examples of each client, [K].

    >>> sizes(Partition([[0, 2], [1, 3, 4]])).tolist()
    [2, 3]
    """
    return np.array([len(indices) for indices in partition], dtype=np.int64)


def label_histogram(partition: Partition, labels: ArrayLike) -> IntArray:
    """Return the number of examples of each class at each client, [K, C].

    Args:
        partition: Examples of each client.
        labels: Class of each example, [n]. Columns are its distinct values in increasing order.

    Raises:
        ValueError: The partition refers to examples beyond the labels.

    >>> label_histogram(Partition([[0, 2], [1, 3]]), [5, 5, 7, 7]).tolist()
    [[1, 1], [1, 1]]
    """
    column = np.asarray(labels)
    values, _ = count_value_occurrences(column)
    extent = _infer_dataset_size(partition)
    if extent > len(column):
        raise ValueError(
            f"the partition needs at least {extent} labels, got {len(column)}; "
            "pass the labels it was made from"
        )
    counts = np.zeros(len(partition) * len(values), dtype=np.int64)
    for clients, indices in _iter_assignment_blocks(partition):
        np.add.at(counts, clients * len(values) + values.searchsorted(column[indices]), 1)
    return counts.reshape(len(partition), len(values))


def earth_movers_distance(partition: Partition, labels: ArrayLike) -> NDArray[np.float64]:
    """Return sum_y |p_i(y) - p(y)| for each client i, [K].

    This measures label skew: p_i is the class distribution of client i, and p is the class
    distribution of all labels. 0 means the same distribution, and 2 is never
    reached; a client without examples gets nan.

    Reference: Zhao, Li, Lai, Suda, Civin, Chandra. Federated Learning with Non-IID Data. 2018.
    https://arxiv.org/abs/1806.00582

    >>> earth_movers_distance(Partition([[0, 1], [2, 3]]), [0, 0, 1, 1]).tolist()
    [1.0, 1.0]
    """
    return compute_histogram_distances(label_histogram(partition, labels), labels)


def compute_histogram_distances(counts: IntArray, labels: ArrayLike) -> NDArray[np.float64]:
    """Return each client's `earth_movers_distance` [K] from the label histogram `counts` [K, C].

    This is the L1 distance between a client's class distribution and that of `labels`, the labels
    of the whole dataset. There are K clients and C classes. A client without examples gets nan.
    """
    _, class_sizes = count_value_occurrences(np.asarray(labels))
    totals = counts.sum(axis=1, keepdims=True)
    class_shares = class_sizes / class_sizes.sum()
    l1_distances = np.abs(counts / np.maximum(totals, 1) - class_shares).sum(axis=1)
    return np.where(totals[:, 0] > 0, l1_distances, np.nan)


def overlap_matrix(partition: Partition) -> IntArray:
    """Return the number of examples shared by each pair of clients, [K, K]; sizes on the diagonal.

    >>> overlap_matrix(Partition([[0, 1, 2], [2, 3]])).tolist()
    [[3, 1], [1, 2]]
    """
    # Only examples with several holders matter; without overlap there are none.
    holders = _count_clients_per_example(partition)
    is_shared = holders > 1
    if not is_shared.any():
        return np.diag(sizes(partition))
    holders = holders[is_shared]
    positions = np.cumsum(is_shared, dtype=np.int32 if len(holders) < 2**31 else np.int64)
    positions -= 1
    shared = [positions[indices[is_shared[indices]]] for indices in partition]
    # Counting one pair costs about as much as 500 multiplications of the product.
    is_sparse = holders.mean() * int(holders.max()) * 500 < len(partition) ** 2
    if is_sparse:
        overlap = _count_overlap_by_pairs(shared, holders)
    else:
        overlap = _count_overlap_by_matmul(shared, len(holders))
    np.fill_diagonal(overlap, sizes(partition))
    return overlap


def _count_overlap_by_matmul(shared_indices: list[NDArray[Any]], num_shared: int) -> IntArray:
    """Count the examples that each pair of clients shares, [K, K], by a matrix product.

    `shared_indices` has the sorted positions of each client's examples among the `num_shared`
    examples that have several holders.
    """
    overlap = np.zeros((len(shared_indices), len(shared_indices)), dtype=np.int64)
    for start in range(0, num_shared, _EXAMPLES_PER_PRODUCT):
        block = np.zeros((len(shared_indices), _EXAMPLES_PER_PRODUCT), dtype=np.float32)
        bounds = [start, min(start + _EXAMPLES_PER_PRODUCT, num_shared)]
        for row, positions in zip(block, shared_indices, strict=True):
            low, high = positions.searchsorted(np.array(bounds, positions.dtype))
            row[positions[low:high] - start] = 1
        overlap += (block @ block.T).astype(np.int64)
    return overlap


def _count_overlap_by_pairs(
    shared_indices: list[NDArray[Any]], holder_counts: IntArray
) -> IntArray:
    """Count the examples that each pair of clients shares, [K, K], by enumerating the pairs.

    This is fast if every example has few holders. The diagonal is 0. `shared_indices` is as in
    `_count_overlap_by_matmul`, and `holder_counts` has the number of holders of each position.
    """
    num_clients = len(shared_indices)
    holder_counts = holder_counts.astype(np.int64)
    ends = np.cumsum(holder_counts)
    # The holders of each position, in order of positions.
    owner = np.empty(holder_counts.sum(), dtype=np.int64)
    next_entry = ends - holder_counts
    for client, positions in enumerate(shared_indices):
        owner[next_entry[positions]] = client
        next_entry[positions] += 1
    remaining_holders = np.repeat(ends, holder_counts) - np.arange(len(owner))
    overlap = np.zeros(num_clients**2, dtype=np.int64)
    for offset in range(1, holder_counts.max()):
        # Holders with another holder of the same position `offset` entries later.
        first = np.flatnonzero(remaining_holders > offset)
        pairs = owner[first] * num_clients + owner[first + offset]
        overlap += np.bincount(pairs, minlength=num_clients**2)
    upper = overlap.reshape(num_clients, num_clients)
    return upper + upper.T


def multiplicity(partition: Partition) -> IntArray:
    """Return the number of clients that hold each example, up to the last example held.

    The result is indexed by example, and its length is the largest index in the partition plus 1.

    >>> multiplicity(Partition([[0, 1, 2], [2, 3]])).tolist()
    [1, 1, 2, 1]
    """
    return _count_clients_per_example(partition).astype(np.int64)


def _count_clients_per_example(partition: Partition) -> NDArray[Any]:
    """Return the number of clients that hold each example, in a small unsigned integer type."""
    holders = np.zeros(_infer_dataset_size(partition), dtype=np.min_scalar_type(len(partition)))
    for _, indices in _iter_assignment_blocks(partition):
        np.add.at(holders, indices, holders.dtype.type(1))
    return holders


def credit(partition: Partition) -> NDArray[np.float64]:
    """Return each client's example count, [K], where an example held by m clients counts 1 / m.

    The counts serve as client weights for overlapping partitions. Without overlap they are the
    clients' sizes; they always sum to the number of distinct examples.

    >>> credit(Partition([[0, 1, 2], [2, 3]])).tolist()
    [2.5, 1.5]
    """
    holders = _count_clients_per_example(partition)
    if holders.max(initial=0) <= 1:
        return sizes(partition).astype(np.float64)
    return np.array([np.divide(1, holders[indices], dtype=float).sum() for indices in partition])


def _infer_dataset_size(partition: Partition) -> int:
    """Return the largest example index plus 1, or 0 if the partition is empty."""
    return 1 + int(max(map(itemgetter(-1), filter(len, partition)), default=-1))


def _iter_assignment_blocks(partition: Partition) -> Iterator[tuple[IntArray, IntArray]]:
    """Yield all (client, example) assignments of a partition in blocks of bounded size.

    A block is two arrays of equal length: client ids, and the matching example indices. A loop over
    single clients would be slow for a million clients, and a single block would take much memory.
    """
    client_sizes = sizes(partition)
    part = np.cumsum(client_sizes) // BLOCK
    # Only the first client of a part can have more examples than a block.
    cuts = np.flatnonzero(np.diff(part, prepend=-1, append=-1))
    for low, high in pairwise(cuts.tolist()):
        for indices in (partition[low][block] for block in iter_block_slices(client_sizes[low])):
            yield np.full(len(indices), low), indices
        if others := partition[low + 1 : high]:
            clients = np.repeat(np.arange(low + 1, high), client_sizes[low + 1 : high])
            yield clients, np.concatenate(others)
