"""Build the clients of a run, and their own test sets, from its dataset and its partition."""

import numpy as np
from omegaconf import DictConfig

from fedlocal.builders.partition import has_added_copies, is_split_by_client_id
from fedlocal.builders.partitions_used import Partition, credit
from fedlocal.data.clients.clients import Clients
from fedlocal.data.dataset import Dataset, list_distinct_client_ids
from fedlocal.data.held_out import HeldOut
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)


def build_clients(dataset: Dataset, partition: Partition) -> Clients:
    """Return the `Clients` that hold the dataset's training examples according to the partition.

    Raises:
        ValueError: A client would hold examples that are on another machine.
    """
    for client, chunks in enumerate(partition.chunks) if dataset.here is not None else ():
        assert dataset.client_ids is not None
        if others := set(dataset.client_ids[np.concatenate(chunks)].tolist()) - {client}:
            raise ValueError(
                f"partition: client {client} would hold examples of client {min(others)}, which"
                f" are on another machine; dataset {dataset.name} needs partition=natural"
            )
    return Clients(
        x=dataset.x_train,
        y=dataset.y_train,
        chunks=partition.chunks,
        counts=credit(partition),
        pixels=dataset.pixels,
        here=None if dataset.here is None else tuple(dataset.here),
        names=_list_client_names(dataset, partition),
        ties=dataset.ties,
    )


def _list_client_names(dataset: Dataset, partition: Partition) -> tuple[str, ...] | None:
    """Return a display name for each simulated client, from the dataset's own client names.

    A simulated client that merges several of the dataset's clients, such as hospitals, gets their
    names joined by commas. Returns None if the dataset has no names, or if the partition splits one
    of the dataset's clients.
    """
    names = dataset.client_names
    ids = dataset.client_ids
    if names is None or ids is None:
        return None
    owners: list[list[int]] = [
        list_distinct_client_ids(ids, rows).tolist() for rows, *_ in partition.chunks
    ]
    if len({owner for each in owners for owner in each}) < sum(map(len, owners)):
        return None
    return tuple(", ".join(names[owner] for owner in each) for each in owners)


def build_client_test_sets(
    cfg: DictConfig, dataset: Dataset, partition: Partition
) -> HeldOut | None:
    """Split the test set among the clients by the data's ids, such as writers or hospitals.

    The result is None without `evaluate.clients`, or if the test set is hidden or cannot be divided
    by id. The clients are then evaluated on held-out training examples.
    """
    ids, tests = dataset.client_ids, dataset.get_client_tests()
    if not cfg.evaluate.clients or ids is None or tests is None or is_validation_only(cfg):
        return None
    # A client's further chunks may be copies of other clients' examples.
    primary = [chunks[0] for chunks in partition.chunks]
    if str(cfg.partition._target_).endswith(".natural"):
        parts = primary if has_added_copies(cfg) else partition
        owned = [list_distinct_client_ids(ids, rows) for rows in parts]
    elif dataset.here is not None or not is_split_by_client_id(cfg):
        # Other schemes keep owners whole only by chance, and a seed must not change the protocol.
        return None
    elif (
        not (owned := _list_owned_ids(ids, primary, partition))
        or not np.isin(tests.ids, np.concatenate(owned)).any()
    ):
        reason = "uses no client id of the test set" if owned else "splits a named client"
        log_warning_once(
            log,
            f"the clients are scored on held-out training examples, because the partition {reason};"
            " to score them on the test set, give all examples of each client id to one client",
        )
        return None
    rows = tuple(np.flatnonzero(np.isin(tests.ids, names)) for names in owned)
    return HeldOut(tests.x, tests.y, rows)


def _list_owned_ids(ids: IntArray, primary: list[IntArray], partition: Partition) -> list[IntArray]:
    """Return the training `ids` that each client owns; [] if some id has no owner.

    The owner is the first client that holds all examples with that id. Examples that the partition
    leaves out do not count, and a client's `primary` examples take precedence over copies.
    """
    is_used = np.zeros(len(ids), dtype=bool)
    for rows in partition:
        is_used[rows] = True
    unique_ids, totals = np.unique(ids[is_used], return_counts=True)
    holders = np.full(len(unique_ids), -1)
    for parts in (primary, partition):
        for client, rows in enumerate(parts):
            client_ids, counts = np.unique(ids[rows], return_counts=True)
            positions = np.searchsorted(unique_ids, client_ids)
            holders[positions[(counts == totals[positions]) & (holders[positions] < 0)]] = client
        if (holders >= 0).all():
            return [unique_ids[holders == client] for client in range(len(partition))]
    return []


def is_validation_only(cfg: DictConfig) -> bool:
    """Return whether a run scores no test examples, as a tuning run does."""
    return bool(cfg.dataset.get("validation_only"))
