"""Scan and check the clients' chunks: their arrays of indices into the pool of examples."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from fedlocal.utils.arrays import IntArray
from fedlocal.utils.row_indices import BLOCK

# Index arrays of one client; the first one is the client's own chunk.
Chunks = Sequence[IntArray]


def check_client_indices_and_weights(
    client_indices: Sequence[Chunks], num_weights: int, num_examples: int
) -> None:
    """Raise ValueError unless each client has a weight, an example, and in-range indices.

    Args:
        client_indices: Each client's arrays of indices into the pool of examples.
        num_weights: Length of `Clients.counts`, the clients' weights.
        num_examples: Number of examples in the pool.
    """
    if len(client_indices) == 0 or num_weights != len(client_indices):
        raise ValueError(
            f"there are {num_weights} counts for {len(client_indices)} clients; one for each"
            " is needed, and at least one client"
        )
    for client, chunks in enumerate(client_indices):
        if not chunks or len(chunks[0]) == 0:
            raise ValueError(
                f"client {client} holds no example of its own; use fewer clients, or a"
                " partition with min_size of at least 1"
            )
    if not all(
        _are_in_bounds(part, num_examples) for part in iterate_merged_index_arrays(client_indices)
    ):
        validity = (
            _are_in_bounds(np.concatenate(chunks), num_examples) for chunks in client_indices
        )
        client = next(client for client, is_valid in enumerate(validity) if not is_valid)
        raise ValueError(f"client {client} holds indices outside 0..{num_examples - 1}")


def iterate_merged_index_arrays(client_indices: Sequence[Chunks]) -> Iterator[IntArray]:
    """Yield the example indices of all clients in a few arrays, for fast vectorized scans.

    Each client has one or more index arrays. Small arrays are concatenated, and large ones are
    yielded without a copy. An array that several clients share is included once.
    """
    all_chunks = [chunk for chunks in client_indices for chunk in chunks]
    distinct = [*dict(zip(map(id, all_chunks), all_chunks, strict=True)).values()]
    parts = np.cumsum([*map(len, distinct)]) // BLOCK
    cuts = np.flatnonzero(np.diff(parts, prepend=-1, append=-1))
    for low, high in pairwise(cuts.tolist()):
        # Only the first chunk of a part can be larger than a block.
        yield distinct[low]
        if others := distinct[low + 1 : high]:
            yield np.concatenate(others)


def mark_held_examples(client_indices: Sequence[Chunks], num_examples: int) -> NDArray[np.bool_]:
    """Return a mask [num_examples] of the examples that are in any client's index arrays."""
    # Marking is faster than sorting, and several clients may hold the same examples.
    marked = np.zeros(num_examples, dtype=bool)
    for part in iterate_merged_index_arrays(client_indices):
        marked[part] = True
    return marked


def _are_in_bounds(indices: IntArray, count: int) -> bool:
    return not len(indices) or bool(indices.min() >= 0 and indices.max() < count)
