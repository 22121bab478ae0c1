"""Label skew by per-client class priors: every client draws its own class prior, sizes are equal.

The prior of client i is q_i ~ Dirichlet(alpha * p) with p the class frequencies of the dataset, so
a large alpha brings all priors close to p. Libraries that use Dirichlet(alpha * 1) instead need
alpha divided by the number of classes for the same split of balanced classes.
"""

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ._assignment import (
    assign_by_class_counts,
    draw_dirichlet_shares,
    encode_and_count_classes,
    enforce_min_size,
    split_evenly,
)
from ._validation import check_alpha, check_arguments
from .partition import IntArray, Partition


def dirichlet_prior(
    labels: ArrayLike,
    num_clients: int,
    seed: int,
    alpha: float = 0.1,
    min_size: int = 10,
    per_example: bool = False,
) -> Partition:
    """Assign to every client examples drawn from its own class prior, without replacement.

    Clients draw in order. A class that is exhausted gets probability zero and the rest of the prior
    is renormalized, so the last clients receive the remaining examples.

    Args:
        labels: Class of each example, [n].
        num_clients: Number of clients.
        seed: Random seed. The same seed gives the same split.
        alpha: Concentration as in the paper: it multiplies the class frequencies. Positive.
        min_size: Minimum size of a client, capped at n // num_clients; always met by this scheme.
        per_example: Whether the prior weights each remaining example, as in FedMLB, and not each
            class. A class is then drawn less often as it shrinks, so the classes run out evenly.

    Returns:
        The partition; sizes differ by at most one.

    Raises:
        ValueError: alpha is not positive and finite, more clients than examples, or labels that
            are not a 1-D integer array.

    Reference: Hsu, Qi, Brown. Measuring the Effects of Non-Identical Data Distribution for
    Federated Visual Classification. 2019. https://arxiv.org/abs/1909.06335

    >>> dirichlet_prior(np.repeat([0, 1], 50), num_clients=4, seed=0, alpha=0.1)
    Partition(4 clients, sizes 25 to 25)
    """
    column, rng = check_arguments(labels, num_clients, seed)
    check_alpha(alpha)
    codes, remaining = encode_and_count_classes(column)
    alphas = float(alpha) * (remaining / len(codes))
    priors = draw_dirichlet_shares(rng, alphas, num_clients)
    log_priors = _compute_log_shares(priors, alphas, np.random.default_rng([seed, 2]))
    counts = np.empty((len(remaining), num_clients), dtype=np.int64)
    draw = _draw_example_weighted_counts if per_example else _draw_class_weighted_counts
    for client, size in enumerate(split_evenly(len(codes), num_clients)):
        counts[:, client] = draw(int(size), log_priors[client], remaining, rng)
        remaining = remaining - counts[:, client]
    return enforce_min_size(assign_by_class_counts(codes, counts, rng), num_clients, min_size, rng)


def _compute_log_shares(
    shares: NDArray[np.float64], alphas: NDArray[np.float64], rng: np.random.Generator
) -> NDArray[np.float64]:
    """Return the logarithms of Dirichlet shares [K, C], and draw those that have underflowed to 0.

    They decide once a client's main classes run out; as equal zeros, they would give it a mixture.
    Far below 0, a log share is distributed as minus an exponential variable with its alpha as rate.
    """
    depths = rng.standard_exponential(shares.shape) / np.maximum(alphas, 1e-100)
    smallest = np.finfo(np.float64).smallest_subnormal
    return np.log(np.maximum(shares, smallest)) - np.where(shares == 0, depths, 0)


def _draw_class_weighted_counts(
    size: int, log_prior: NDArray[np.float64], remaining_counts: IntArray, rng: np.random.Generator
) -> IntArray:
    """Draw the class counts [C] of one client with `size` examples from its `log_prior` [C].

    No count exceeds `remaining_counts` [C], the number of unassigned examples of each class.
    """
    # Draws beyond the rest of a class are redrawn from the other classes. The distribution is that
    # of drawing one example at a time, with at most one iteration per exhausted class.
    counts = np.zeros_like(remaining_counts)
    while (open_draws := size - counts.sum()) > 0:
        log_weights = np.where(counts < remaining_counts, log_prior, -np.inf)
        class_weights = np.exp(log_weights - log_weights.max())
        drawn = rng.multinomial(open_draws, class_weights / class_weights.sum())
        counts = np.minimum(counts + drawn, remaining_counts)
    return counts


def _draw_example_weighted_counts(
    size: int, log_prior: NDArray[np.float64], remaining_counts: IntArray, rng: np.random.Generator
) -> IntArray:
    """Draw `size` unassigned examples for one client, and return their class counts [C].

    Each example is weighted by its class's prior, given as `log_prior` [C]. `remaining_counts` [C]
    is the number of unassigned examples of each class.
    """
    # The largest log-weights plus Gumbel noise are a weighted sample without replacement.
    classes = np.repeat(np.arange(len(remaining_counts)), remaining_counts)
    keys = log_prior[classes] + rng.gumbel(size=len(classes))
    drawn = classes[np.argpartition(keys, -size)[-size:]]
    return np.bincount(drawn, minlength=len(remaining_counts))
