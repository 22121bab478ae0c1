"""Repair of partitions with clients below a minimum size.

Redrawing until every client is large enough changes the distribution of the split and may never
end. Moving a few examples always succeeds, and changes nothing where no client is too small. At a
small alpha most clients are too small, so a mixture of classes in them would undo the skew.
"""

import numpy as np

from ._grouping import shuffle_within_groups, split_evenly_with_caps
from ._validation import check_at_least
from .partition import IntArray, Partition


def enforce_min_size(
    owners: IntArray,
    num_clients: int,
    min_size: int,
    rng: np.random.Generator,
    classes: IntArray | None = None,
) -> Partition:
    """Return a partition in which every client holds at least `min_size` examples.

    The largest clients give up random examples, and shrink to one common size. A small client gets
    those of its own main class while they last, and otherwise those of as few classes and donors as
    their order allows. No example moves if no client is below `min_size`.

    Args:
        owners: Client of each example, [n].
        num_clients: Number of clients.
        min_size: Minimum size of a client, capped at n // num_clients.
        rng: Generator that chooses the examples.
        classes: Class of each example as 0..C-1, [n]; None if the scheme has no label skew to keep.

    Returns:
        The partition; disjoint and covering 0..n-1.

    Raises:
        ValueError: min_size is not a non-negative integer.

    >>> enforce_min_size(np.zeros(9, dtype=np.int64), 2, 3, np.random.default_rng(0))
    Partition(2 clients, sizes 3 to 6)
    """
    check_at_least("min_size", min_size, 0)
    sizes = np.bincount(owners, minlength=num_clients)
    missing = np.maximum(min(min_size, len(owners) // num_clients) - sizes, 0)
    if not missing.any():
        return Partition.from_owners(owners, num_clients)
    new_sizes = split_evenly_with_caps(sizes, len(owners) - int(missing.sum()))
    surplus = _draw_surplus_examples(owners, sizes, new_sizes, rng)
    # One entry for each missing example.
    receivers = np.repeat(np.arange(num_clients), missing)
    if classes is not None:
        surplus = surplus[np.argsort(classes[surplus], kind="stable")]
        is_small = missing[owners] > 0
        wanted = _find_main_classes(owners[is_small], classes[is_small], num_clients)[receivers]
        receivers = receivers[_match_classes(classes[surplus], wanted)]
    owners = owners.copy()
    owners[surplus] = receivers
    partition = Partition.from_owners(owners, num_clients)
    partition.num_filled = int(np.count_nonzero(missing))
    return partition


def _draw_surplus_examples(
    owners: IntArray, sizes: IntArray, new_sizes: IntArray, rng: np.random.Generator
) -> IntArray:
    """Randomly choose the examples that large clients give up to clients that are too small.

    Args:
        owners: Client of each example.
        sizes: Current number of examples of each client.
        new_sizes: Number of these examples that each client keeps.
        rng: Generator that chooses the examples.

    Returns:
        The dataset indices of the chosen examples, grouped by their client.
    """
    order = shuffle_within_groups(owners, rng)
    run_lengths = np.c_[new_sizes, sizes - new_sizes].ravel()
    is_surplus = np.repeat(np.tile([False, True], len(sizes)), run_lengths)
    return order[is_surplus]


def _find_main_classes(owners: IntArray, classes: IntArray, num_clients: int) -> IntArray:
    """Return each client's most frequent class, [K]; -1 for a client without examples."""
    num_classes = int(classes.max(initial=0)) + 1
    pairs, counts = np.unique(owners.astype(np.int64) * num_classes + classes, return_counts=True)
    clients, held = np.divmod(pairs[np.lexsort((counts, pairs // num_classes))], num_classes)
    is_last = np.diff(clients, append=num_clients) > 0
    main = np.full(num_clients, -1)
    main[clients[is_last]] = held[is_last]
    return main


def _match_classes(offered: IntArray, wanted: IntArray) -> IntArray:
    """Return for each of the sorted `offered` classes [m] the entry of `wanted` [m] that gets it.

    Entries get their class while it lasts. The others get what remains, in order.

    >>> _match_classes(np.array([0, 0, 1, 2]), np.array([-1, 2, 2, 0])).tolist()
    [3, 0, 2, 1]
    """
    order = np.argsort(wanted, kind="stable")
    wanted = wanted[order]
    places = np.searchsorted(offered, wanted) + np.arange(len(wanted))
    places -= np.searchsorted(wanted, wanted)
    is_served = places < np.searchsorted(offered, wanted, side="right")
    matches = np.full(len(offered), -1)
    matches[places[is_served]] = order[is_served]
    matches[matches < 0] = np.sort(order[~is_served])
    return matches
