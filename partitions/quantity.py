"""Quantity skew: clients have the same class distribution but different numbers of examples."""

import math

import numpy as np
from numpy.typing import ArrayLike

from ._assignment import (
    assign_by_client_sizes,
    draw_dirichlet_shares,
    enforce_min_size,
    split_proportionally,
)
from ._validation import check_alpha, check_arguments
from .partition import Partition


def quantity(
    labels: ArrayLike,
    num_clients: int,
    seed: int,
    law: str = "dirichlet",
    alpha: float = 0.5,
    sigma: float = 1.0,
    min_size: int = 10,
) -> Partition:
    """Partition with quantity skew: clients get random examples, in randomly unequal numbers.

    Args:
        labels: Class of each example, [n]; only its length matters.
        num_clients: Number of clients.
        seed: Random seed. The same seed gives the same split.
        law: Distribution of the shares, "dirichlet" or "lognormal".
        alpha: Concentration of the Dirichlet distribution, positive. Small means skewed.
        sigma: Standard deviation of the logarithm of a size, not negative. Large means skewed.
        min_size: Minimum size of a client, capped at n // num_clients. Smaller clients receive
            random examples of the largest.

    Returns:
        The partition; disjoint and covering 0..n-1.

    Raises:
        ValueError: An unknown law or a parameter outside its range, more clients than examples, or
            labels that are not a 1-D integer array.

    Reference: Li, Diao, Chen, He. Federated Learning on Non-IID Data Silos: An Experimental Study.
    2021. https://arxiv.org/abs/2102.02079 (Dirichlet). Zeng, Liang, Hu, Wang, Xu. FedLab: A
    Flexible Federated Learning Framework. 2021. https://arxiv.org/abs/2107.11621 (lognormal).

    >>> quantity(np.zeros(100, dtype=int), num_clients=4, seed=0, law="lognormal", sigma=0.0)
    Partition(4 clients, sizes 25 to 25)
    """
    column, rng = check_arguments(labels, num_clients, seed)
    check_alpha(alpha)
    if not (sigma >= 0 and math.isfinite(sigma)):
        raise ValueError(f"sigma must be finite and not negative, got {sigma}; 0 means equal sizes")
    if law == "dirichlet":
        shares = draw_dirichlet_shares(rng, np.full(num_clients, float(alpha)), 1)[0]
    elif law == "lognormal":
        logarithms = sigma * rng.standard_normal(num_clients)
        shares = np.exp(logarithms - logarithms.max())  # Only ratios matter; this cannot overflow.
    else:
        raise ValueError(
            f'law must be "dirichlet" or "lognormal", got {law!r}; choose one of the two'
        )
    owners = assign_by_client_sizes(split_proportionally(len(column), shares), rng)
    return enforce_min_size(owners, num_clients, min_size, rng)
