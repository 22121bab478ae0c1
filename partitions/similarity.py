"""A mixture of IID and sorted: a fraction of every client's data is IID, the rest class-sorted.

At 0 this is `label_blocks`, at 1 it is `iid`; in between heterogeneity decreases linearly.
"""

import numpy as np
from numpy.typing import ArrayLike

from ._assignment import (
    build_client_ids,
    draw_permutation,
    encode_and_count_classes,
    enforce_min_size,
    split_evenly,
)
from ._validation import check_arguments
from .partition import Partition


def similarity(
    labels: ArrayLike, num_clients: int, seed: int, similarity: float = 0.1, min_size: int = 10
) -> Partition:
    """Partition a fraction of the data IID, and the rest in class-sorted blocks, one per client.

    Args:
        labels: Class of each example, [n].
        num_clients: Number of clients.
        seed: Random seed. The same seed gives the same split.
        similarity: Fraction of IID data, 0 to 1. The paper's s percent divided by 100.
        min_size: Minimum size of a client, capped at n // num_clients; always met by this scheme.

    Returns:
        The partition; sizes differ by at most one.

    Raises:
        ValueError: similarity outside [0, 1], more clients than examples, or labels that are not a
            1-D integer array.

    Reference: Karimireddy, Kale, Mohri, Reddi, Stich, Suresh. SCAFFOLD: Stochastic Controlled
    Averaging for Federated Learning. 2020. https://arxiv.org/abs/1910.06378

    >>> [held.tolist() for held in similarity([1, 0, 1, 0], 2, seed=0, similarity=0.0)]
    [[1, 3], [0, 2]]
    """
    column, rng = check_arguments(labels, num_clients, seed)
    if not 0 <= similarity <= 1:
        raise ValueError(
            f"similarity must be a fraction in [0, 1], got {similarity}; divide a percentage by 100"
        )
    num_shared = round(similarity * len(column))
    order = draw_permutation(len(column), rng)
    # The examples after the shared ones are sorted by class in place.
    rest = order[num_shared:]
    rest.sort()
    rest[:] = rest[np.argsort(encode_and_count_classes(column)[0][rest], kind="stable")]
    shared_sizes = split_evenly(num_shared, num_clients)
    block_sizes = split_evenly(len(column), num_clients) - shared_sizes
    clients = np.tile(build_client_ids(num_clients), 2)
    owners = np.empty(len(column), dtype=clients.dtype)
    owners[order] = np.repeat(clients, np.r_[shared_sizes, block_sizes])
    return enforce_min_size(owners, num_clients, min_size, rng)
