"""Label skew by per-class proportions: each class is divided among the clients in Dirichlet shares.

`alpha` ranges from clients that hold one or two classes (0.1) to clients with nearly equal class
distributions (100). Client sizes vary as well. For the other Dirichlet family, with equal sizes,
see `dirichlet_prior`.

With `self_balancing` the classes are divided in increasing order of their labels, and a client that
has reached the mean size gets no further classes. The code of Yurochkin et al. does this, although
the paper does not mention it, and NIID-Bench, MOON, FedNova and PFLlib use the same rule.
"""

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ._assignment import (
    assign_by_class_counts,
    draw_dirichlet_shares,
    encode_and_count_classes,
    enforce_min_size,
    split_proportionally,
)
from ._validation import check_alpha, check_arguments, check_at_least
from .partition import IntArray, Partition


def dirichlet(
    labels: ArrayLike,
    num_clients: int,
    seed: int,
    alpha: float = 0.1,
    min_size: int = 10,
    self_balancing: bool = False,
) -> Partition:
    """Divide every class among the clients in proportions drawn from Dirichlet(alpha).

    Args:
        labels: Class of each example, [n].
        num_clients: Number of clients.
        seed: Random seed. The same seed gives the same split.
        alpha: Concentration over clients, positive. Small means skewed.
        min_size: Minimum size of a client, capped at n // num_clients. Smaller clients receive
            examples of the largest, of as few classes as possible.
        self_balancing: Whether a client that holds at least n / num_clients examples is left out of
            the remaining classes. Sizes then vary less, and clients hold fewer classes.

    Returns:
        The partition; disjoint and covering 0..n-1.

    Raises:
        ValueError: alpha is not positive and finite, more clients than examples, or labels that
            are not a 1-D integer array.

    Reference: Yurochkin, Agarwal, Ghosh, Greenewald, Hoang, Khazaeni. Bayesian Nonparametric
    Federated Learning of Neural Networks. 2019. https://arxiv.org/abs/1905.12022

    >>> split = dirichlet(np.repeat([0, 1], 50), num_clients=4, seed=0, alpha=0.1)
    >>> sum(len(held) for held in split), min(len(held) for held in split)
    (100, 10)
    """
    column, rng = check_arguments(labels, num_clients, seed)
    check_alpha(alpha)
    check_at_least("min_size", min_size, 0)
    codes, class_sizes = encode_and_count_classes(column)
    alphas = np.full(num_clients, float(alpha))
    if self_balancing:
        counts = _draw_self_balanced_counts(class_sizes, alphas, rng)
    else:
        counts = _draw_class_counts(class_sizes, alphas, min_size, rng)
    # Examples are shuffled within a class, since files are often sorted within a class.
    owners = assign_by_class_counts(codes, counts, rng)
    return enforce_min_size(owners, num_clients, min_size, rng, codes)


def _draw_class_counts(
    class_sizes: IntArray, alphas: NDArray[np.float64], min_size: int, rng: np.random.Generator
) -> IntArray:
    """Draw the number of examples of each class at each client, [C, K].

    Each of the `class_sizes` [C] is split in Dirichlet shares with concentrations `alphas` [K].
    """
    shares = draw_dirichlet_shares(rng, alphas, len(class_sizes))
    counts = split_proportionally(class_sizes, shares)
    is_scarce = class_sizes < len(alphas)
    if is_scarce.any() and counts.sum(0).min() < min(min_size, class_sizes.sum() // len(alphas)):
        # Nearly equal shares round all scarce classes to the same few clients, and the others would
        # be filled with one class each.
        shifts = is_scarce * rng.uniform(-0.499, 0.499, len(class_sizes))
        return split_proportionally(class_sizes, shares, shifts)
    return counts


def _draw_self_balanced_counts(
    class_sizes: IntArray, alphas: NDArray[np.float64], rng: np.random.Generator
) -> IntArray:
    """Draw the number of examples of each of C classes at each of K clients, [C, K].

    One after another, the `class_sizes` [C] are split in Dirichlet shares with the concentrations
    `alphas` [K]. To balance the sizes, a client that already holds 1 / K of the dataset receives
    nothing from the remaining classes.
    """
    counts = np.zeros((len(class_sizes), len(alphas)), dtype=np.int64)
    client_sizes = np.zeros(len(alphas), dtype=np.int64)
    mean_size = class_sizes.sum() / len(alphas)
    for code, row in enumerate(counts):
        # A renormalized part of a Dirichlet vector is again a Dirichlet vector. Drawing that part
        # directly avoids 0 / 0 when a tiny alpha gives the whole class to a full client.
        has_room = client_sizes < mean_size
        row[has_room] = _draw_class_counts(class_sizes[[code]], alphas[has_room], 0, rng)[0]
        client_sizes += row
    return counts
