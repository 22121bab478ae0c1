"""The natural split of a dataset by a client-id column, such as writers, speakers or users.

Clients then differ in labels, features and sizes at once. With more ids than clients, whole ids are
grouped so that the groups have similar sizes.
"""

import heapq

import numpy as np
from numpy.typing import ArrayLike

from ._assignment import build_client_ids, count_value_occurrences, iter_block_slices
from ._validation import check_arguments, check_at_least
from .partition import IntArray, Partition


def natural(client_ids: ArrayLike, num_clients: int, seed: int, min_size: int = 10) -> Partition:
    """Partition by the dataset's own ids, such as users, keeping each id on one client.

    If there are more ids than clients, the ids are grouped so as to balance the clients' sizes.
    Clients are numbered by their smallest id: with as many ids as clients, client i is the i-th id.

    Args:
        client_ids: Id of the client each example comes from, integers or strings, [n].
        num_clients: Number of clients, at most the number of distinct ids.
        seed: Random seed. The same seed gives the same grouping.
        min_size: Not used, since ids are never split; accepted as in the other schemes.

    Returns:
        The partition; disjoint and covering 0..n-1.

    Raises:
        ValueError: Fewer distinct ids than clients, or ids that are not a 1-D array of integers or
            strings.

    Reference: Caldas, Duddu, Wu, Li, Konecny, McMahan, Smith, Talwalkar. LEAF: A Benchmark for
    Federated Settings. 2018. https://arxiv.org/abs/1812.01097

    >>> [held.tolist() for held in natural(["b", "a", "b", "c"], num_clients=2, seed=0)]
    [[1, 3], [0, 2]]
    """
    column, rng = check_arguments(client_ids, num_clients, seed, kinds="iuUS")
    check_at_least("min_size", min_size, 0)
    ids, id_sizes = count_value_occurrences(column)
    if len(id_sizes) < num_clients:
        raise ValueError(
            f"num_clients must be at most the number of client ids, got {num_clients} clients for "
            f"{len(id_sizes)} ids; use fewer clients or a scheme that splits by label:"
            f" num_clients={len(id_sizes)} gives each id a client"
        )
    assigned = _assign_sources_to_clients(id_sizes, num_clients, rng)
    client_of_id = build_client_ids(num_clients)[assigned]
    owners = np.empty(len(column), dtype=client_of_id.dtype)
    for part in iter_block_slices(len(column)):
        owners[part] = client_of_id[ids.searchsorted(column[part])]
    return Partition.from_owners(owners, num_clients)


def _assign_sources_to_clients(
    source_sizes: IntArray, num_clients: int, rng: np.random.Generator
) -> IntArray:
    """Return the client of each source, which is a distinct id such as a writer or a user.

    Starting with the largest, each source goes to the client with the fewest examples so far. `rng`
    orders sources of equal size. Clients are numbered in the order of their first source.
    """
    shuffled = rng.permutation(len(source_sizes))
    largest_first = shuffled[np.argsort(-source_sizes[shuffled], kind="stable")]
    loads = [(0, client) for client in range(num_clients)]
    assigned_clients = []
    for size in source_sizes[largest_first].tolist():
        load, client = loads[0]
        heapq.heapreplace(loads, (load + size, client))
        assigned_clients.append(client)
    clients = np.empty_like(source_sizes)
    clients[largest_first] = assigned_clients
    _, first_ids = np.unique(clients, return_index=True)
    return np.argsort(np.argsort(first_ids))[clients]
