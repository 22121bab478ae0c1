"""Partition the data over the honest clients only; Byzantine clients hold copies.

An attack therefore removes no training examples, and runs with and without Byzantine clients learn
from the same data.
"""

from collections.abc import Callable

import numpy as np
from numpy.typing import ArrayLike

from ._validation import check_arguments, check_at_least
from .iid import iid
from .partition import Partition, get_redundancy, set_redundancy


def honest_only(
    labels: ArrayLike,
    num_clients: int,
    seed: int,
    dishonest: int = 0,
    copies: int = 32,
    base: Callable[[ArrayLike, int, int], Partition] = iid,
    min_size: int = 10,
) -> Partition:
    """Split the data over the honest clients; give Byzantine clients copies of random examples.

    Args:
        labels: Class of each example, [n], or another column that `base` takes.
        num_clients: Number of clients, the Byzantine ones included.
        seed: Random seed. The same seed gives the same split.
        dishonest: Number of Byzantine clients, which have the highest ids.
        copies: Number of examples that each Byzantine client copies, capped at the dataset size.
        base: Partition scheme for the honest clients.
        min_size: Not used; accepted as in the other schemes. `base` applies its own.

    Returns:
        The partition.

    Raises:
        ValueError: No client is honest, or `base` raises it.

    >>> split = honest_only([1, 0, 1, 0], num_clients=3, seed=0, dishonest=1, copies=1)
    >>> [len(held) for held in split]
    [2, 2, 1]
    """
    column, rng = check_arguments(labels, num_clients, seed, kinds="iuSU")
    check_at_least("dishonest", dishonest, 0)
    check_at_least("copies", copies, 1)
    check_at_least("min_size", min_size, 0)
    if dishonest >= num_clients:
        raise ValueError(
            f"dishonest={dishonest} of {num_clients} clients leaves no honest client; use at most"
            f" {num_clients - 1}"
        )
    honest = base(labels, num_clients - dishonest, seed)
    size = min(copies, len(column))
    copied = [np.sort(rng.choice(len(column), size, replace=False)) for _ in range(dishonest)]
    partition = Partition.from_chunks([*honest.chunks, *([indices] for indices in copied)])
    partition.num_filled = honest.num_filled
    return set_redundancy(partition, get_redundancy(honest))
