"""The self-balancing Dirichlet split with the random numbers of NIID-Bench's program.

With seed 2020 on CIFAR-10, this is the split behind that benchmark's published results. `dirichlet`
with `self_balancing` draws other splits of the same kind.
"""

import numpy as np
from numpy.typing import ArrayLike

from ._assignment import build_client_ids, encode_and_count_classes, enforce_min_size
from ._validation import check_alpha, check_arguments
from .partition import Partition


def niid_bench(
    labels: ArrayLike, num_clients: int, seed: int, alpha: float = 0.5, min_size: int = 10
) -> Partition:
    """Divide each class in Dirichlet shares among the clients that are below the mean size.

    This reproduces the label-skew split of the NIID-Bench benchmark, with the same random numbers.

    Args:
        labels: Class of each example, [n].
        num_clients: Number of clients.
        seed: Seed of NumPy's legacy generator, modulo 2^32.
        alpha: Concentration over clients, positive. Small means skewed.
        min_size: Minimum size of a client, capped at n // num_clients. Smaller clients receive
            examples of few classes from the largest, whereas NIID-Bench draws a new split.

    Returns:
        The partition; disjoint and covering 0..n-1.

    Raises:
        ValueError: alpha is not positive and finite, more clients than examples, or labels that
            are not a 1-D integer array.

    Reference: Li, Diao, Chen, He. Federated Learning on Non-IID Data Silos: An Experimental Study.
    2022. https://arxiv.org/abs/2102.02079

    >>> [len(held) for held in niid_bench(np.repeat(range(10), 5000), 10, seed=2020)]
    [3979, 6352, 4307, 5285, 3220, 5027, 5224, 5047, 5384, 6175]
    """
    column, rng = check_arguments(labels, num_clients, seed)
    check_alpha(alpha)
    codes, class_sizes = encode_and_count_classes(column)
    legacy_rng = np.random.RandomState(int(seed) % 2**32)
    clients = build_client_ids(num_clients)
    owners = np.empty(len(column), clients.dtype)
    client_sizes = np.zeros(num_clients, np.int64)
    for members in np.split(np.argsort(codes, kind="stable"), class_sizes.cumsum()[:-1]):
        legacy_rng.shuffle(members)
        has_room = client_sizes < len(column) / num_clients
        shares = np.where(has_room, legacy_rng.dirichlet([alpha] * num_clients), 0)
        if not 0 < shares.sum() < np.inf:
            # A tiny alpha underflows; in the limit, one client gets the whole class.
            shares = 1.0 * (clients == rng.choice(clients[has_room]))
        cuts = ((shares / shares.sum()).cumsum()[:-1] * len(members)).astype(np.int64)
        counts = np.diff(cuts, prepend=0, append=len(members))
        owners[members] = clients.repeat(counts)
        client_sizes += counts
    return enforce_min_size(owners, num_clients, min_size, rng, codes)
