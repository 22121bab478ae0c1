"""Label skew by number of classes: every client holds the same small number of classes.

Every class is held by equally many clients and is divided evenly among them, so only the number of
classes per client varies.
"""

import logging

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ._assignment import (
    assign_by_class_counts,
    encode_and_count_classes,
    enforce_min_size,
    split_evenly,
    split_evenly_with_caps,
)
from ._validation import check_arguments, check_at_least
from .partition import IntArray, Partition
from .statistics import label_histogram

log = logging.getLogger(__name__)


def classes_per_client(
    labels: ArrayLike, num_clients: int, seed: int, classes: int = 2, min_size: int = 10
) -> Partition:
    """Give every client `classes` random classes and an even part of each.

    Every class has a holder: if num_clients * classes is below the number of classes, some
    clients hold more. If classes have too few examples for that many holders, clients hold fewer.
    A warning gives the real numbers whenever a client does not hold exactly `classes` classes.

    Args:
        labels: Class of each example, [n].
        num_clients: Number of clients.
        seed: Random seed. The same seed gives the same split.
        classes: Number of classes of each client; more than there are means all.
        min_size: Minimum size of a client, capped at n // num_clients. Smaller clients receive
            examples of the largest, if need be of other classes; 1 keeps the classes exact.

    Returns:
        The partition; disjoint and covering 0..n-1.

    Raises:
        ValueError: classes < 1, more clients than examples, or labels that are not a 1-D integer
            array.

    Reference: Li, Diao, Chen, He. Federated Learning on Non-IID Data Silos: An Experimental Study.
    2021. https://arxiv.org/abs/2102.02079

    >>> labels = np.arange(100) % 5
    >>> [len(set(labels[held])) for held in classes_per_client(labels, num_clients=5, seed=0)]
    [2, 2, 2, 2, 2]
    """
    column, rng = check_arguments(labels, num_clients, seed)
    check_at_least("classes", classes, 1)
    codes, class_sizes = encode_and_count_classes(column)
    assignment = _assign_classes(class_sizes, num_clients, classes, rng)
    counts = np.zeros_like(assignment, dtype=np.int64)
    for label, size in enumerate(class_sizes):
        holders = rng.permutation(np.flatnonzero(assignment[label]))
        counts[label, holders] = split_evenly(int(size), len(holders))
    owners = assign_by_class_counts(codes, counts, rng)
    partition = enforce_min_size(owners, num_clients, min_size, rng, codes)
    class_counts = np.count_nonzero(label_histogram(partition, codes), axis=1)
    if (class_counts == classes).all():
        return partition

    num_classes = len(class_sizes)
    if classes > num_classes:
        cause = f"the data have only {num_classes}"
    elif num_clients * classes < num_classes:
        cause = (
            f"{num_clients} clients must cover all {num_classes} classes; use at least"
            f" {-(-num_classes // classes)} clients"
        )
    elif assignment.sum() < num_clients * classes:
        cause = f"some classes have too few examples for {num_clients} clients; use fewer clients"
    else:
        cause = f"small clients are filled up to min_size={min_size}; set partition.min_size=1"
    fewest = class_counts.min()
    most = class_counts.max()
    message = "partition.classes=%d cannot be kept: the clients hold %s classes, because %s"
    log.warning(message, classes, fewest if fewest == most else f"{fewest} to {most}", cause)
    return partition


def _assign_classes(
    class_sizes: IntArray, num_clients: int, requested_classes: int, rng: np.random.Generator
) -> NDArray[np.bool_]:
    """Randomly choose which classes each client holds, aiming at `requested_classes` per client.

    Every class goes to at least one client, and to at most as many clients as it has examples
    (`class_sizes`). These limits can give a client more or fewer classes. The result is a mask
    [C, K] that is True where a client holds a class.
    """
    max_holders = np.minimum(class_sizes, num_clients)
    total = min(max(num_clients * requested_classes, len(max_holders)), int(max_holders.sum()))
    order = rng.permutation(len(max_holders))
    free_places = np.empty_like(max_holders)
    free_places[order] = split_evenly_with_caps(max_holders[order], total)
    assignment = np.zeros((len(max_holders), num_clients), dtype=bool)
    for client, quota in enumerate(split_evenly(total, num_clients)):
        # Taking the classes with the most free places always succeeds (Gale and Ryser, 1957).
        chosen = np.lexsort((rng.random(len(free_places)), -free_places))[:quota]
        assignment[chosen, client] = True
        free_places[chosen] -= 1
    return assignment
