"""Shuffle and assign the examples of each class or client, without a Python loop."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ._counting import build_client_ids, draw_permutation
from .partition import IntArray


def shuffle_within_groups(keys: NDArray[Any], rng: np.random.Generator) -> IntArray:
    """Return all positions grouped by increasing key, in random order within a key.

    This is `argsort(keys)` with ties broken at random. `keys` holds one value per example, such as
    its class or its client.

    >>> shuffle_within_groups(np.array([1, 0, 1, 0]), np.random.default_rng(0)).tolist()
    [1, 3, 2, 0]
    """
    shuffled = draw_permutation(len(keys), rng)
    return shuffled[np.argsort(keys[shuffled], kind="stable")]


def assign_by_client_sizes(sizes: IntArray, rng: np.random.Generator) -> NDArray[Any]:
    """Assign examples at random to clients of these sizes [K]; return each one's client, [n]."""
    in_order = np.repeat(build_client_ids(len(sizes)), sizes)
    owners = np.empty_like(in_order)
    owners[rng.permutation(len(owners))] = in_order
    return owners


def assign_by_class_counts(codes: IntArray, counts: IntArray, rng: np.random.Generator) -> IntArray:
    """Assign examples at random so that each client gets its count of every class.

    Args:
        codes: Class of each example as 0..C-1, [n].
        counts: Examples of class c for client i, [C, K]. Rows sum to the sizes of the classes.
        rng: Generator of the shuffle within a class.

    Returns:
        The client of each example, [n].
    """
    num_classes, num_clients = counts.shape
    order = shuffle_within_groups(codes, rng)
    clients = np.tile(build_client_ids(num_clients), num_classes)
    owners = np.empty(len(codes), dtype=clients.dtype)
    owners[order] = np.repeat(clients, counts.ravel())
    return owners
