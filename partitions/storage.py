"""Save and load a partition, and compute its digest to compare runs.

Both include the chunks and not only the indices, since mini-batches depend on them.
"""

import hashlib
from itertools import pairwise
from os import PathLike
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from .partition import IntArray, Partition, get_redundancy, set_redundancy
from .statistics import (
    compute_histogram_distances,
    label_histogram,
    multiplicity,
    overlap_matrix,
    sizes,
)

# File format version, the same as in `fedlocal.migrations`.
FORMAT = 9
# Number of clients above which a matrix of all pairs is large.
_MAX_CLIENTS_FOR_DIAGONAL_OVERLAP = 1000


def digest(partition: Partition) -> str:
    """Return the SHA-256 of clients, chunks and indices as a hex string, equal on all platforms.

    The hash shows whether two runs use the same split. It covers each client's example indices and
    their division into chunks, the groups by which mini-batches are stratified.

    >>> digest(Partition([[0], [1]])) == digest(Partition([[1], [0]]))
    False
    """
    chunk_counts, chunk_sizes = _get_chunk_counts_and_sizes(partition)
    num_clients = np.array([len(partition)], dtype=np.int64)
    hasher = hashlib.sha256()
    for array in (num_clients, chunk_counts, chunk_sizes, *_list_chunks(partition)):
        hasher.update(np.ascontiguousarray(array, "<i8").data)
    return hasher.hexdigest()


def save_npz(
    path: str | PathLike[str], partition: Partition, labels: ArrayLike | None = None
) -> None:
    """Write a partition to exactly this path: flat indices, and offsets of chunks and clients.

    The file of a partition with redundant copies also has their fraction `mu`.

    Args:
        path: Path of the file.
        partition: Partition to write.
        labels: Class of each example, [n]. If given, the statistics are written as well: `sizes`,
            `label_histogram`, `earth_movers_distance` and `overlap_matrix`. The last is omitted if
            more than 1000 clients share nothing, since it would be large and diagonal.
    """
    chunk_counts, chunk_sizes = _get_chunk_counts_and_sizes(partition)
    optional: dict[str, Any] = {}
    if labels is not None:
        counts = label_histogram(partition, labels)
        optional["sizes"] = sizes(partition)
        optional["label_histogram"] = counts
        optional["earth_movers_distance"] = compute_histogram_distances(counts, labels)
        is_small = len(partition) <= _MAX_CLIENTS_FOR_DIAGONAL_OVERLAP
        if is_small or multiplicity(partition).max(initial=0) > 1:
            optional["overlap_matrix"] = overlap_matrix(partition)
    if mu := get_redundancy(partition):
        optional["mu"] = np.array(mu)
    indices = np.concatenate([np.empty(0, dtype=np.int64), *_list_chunks(partition)])
    with open(path, "wb") as file:
        np.savez(
            file,
            format=np.array(FORMAT),
            indices=indices,
            chunk_offsets=np.insert(np.cumsum(chunk_sizes), 0, 0),
            client_offsets=np.insert(np.cumsum(chunk_counts), 0, 0),
            **optional,
        )


def load_npz(path: str | PathLike[str]) -> Partition:
    """Read a partition that `save_npz` wrote.

    Raises:
        ValueError: The file holds other arrays, or is of a later version.
    """
    with np.load(path, allow_pickle=False) as arrays:
        if "format" in arrays and arrays["format"] > FORMAT:
            raise ValueError(f"{path} was written by a later version of fedlocal; update fedlocal")
        if not {"indices", "chunk_offsets", "client_offsets"} <= set(arrays):
            raise ValueError(
                f"{path} is not a partition, it holds {sorted(arrays)}; "
                "pass a file written by save_npz"
            )
        indices = arrays["indices"]
        chunk_offsets = arrays["chunk_offsets"]
        client_offsets = arrays["client_offsets"]
        mu = arrays.get("mu")
    chunks = [indices[low:high] for low, high in pairwise(chunk_offsets)]
    partition = Partition.from_chunks(chunks[low:high] for low, high in pairwise(client_offsets))
    return set_redundancy(partition, mu)


def _list_chunks(partition: Partition) -> list[IntArray]:
    """Return the chunks (index arrays) of all clients as one flat list, in client order."""
    return [chunk for chunks in partition.chunks for chunk in chunks]


def _get_chunk_counts_and_sizes(partition: Partition) -> tuple[IntArray, IntArray]:
    """Return the number of chunks of each client, and the size of each chunk in client order."""
    chunk_counts = [len(chunks) for chunks in partition.chunks]
    chunk_sizes = [len(chunk) for chunk in _list_chunks(partition)]
    return np.array(chunk_counts, dtype=np.int64), np.array(chunk_sizes, dtype=np.int64)
