"""Helpers with which the server and the nodes continue secure aggregation after losing a site."""

from collections.abc import Collection

import numpy as np

from fedlocal.flower.node import map_clients_to_partitions
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray

FULL_BATCH_REASON = (
    "a run with full gradients, or with a batch that holds all rows of a site, cannot continue"
    " without a site, because the sums with and without that site would reveal its update"
)


def list_remaining_clients(
    num_clients: int, num_sites: int, lost_sites: Collection[int]
) -> IntArray:
    """Return the ids of the clients that remain after some sites have permanently left a run.

    The clients are divided among the original `num_sites` sites in consecutive blocks. `lost_sites`
    has the indices of the sites that have left.

    >>> list_remaining_clients(5, 4, [0]).tolist()
    [2, 3, 4]
    """
    return np.flatnonzero(
        ~np.isin(map_clients_to_partitions(num_clients, num_sites), [*lost_sites])
    )


def has_full_batch_client(sim: Simulation, clients: IntArray) -> bool:
    """Return whether any of these clients computes a gradient on its entire dataset.

    That happens if its batch holds all its examples, or if the strategy needs full gradients. Such
    a gradient can repeat, so secure sums with and without a site could reveal that site's update.
    """
    strategy = sim.strategy
    is_full = bool((sim.widths[clients] >= sim.clients.sizes[clients]).any())
    correction = strategy.correction
    return is_full or correction.reads_all_data or correction.needs_gradient_exchange


def explain_unsupported_batch_order(order: str) -> str:
    """Return why secure aggregation refuses a `batch_order` other than "round"."""
    return (
        f"with batch_order={order}, two masked sums could repeat the same batches, and so reveal a"
        " lost site's update; leave batch_order out"
    )
