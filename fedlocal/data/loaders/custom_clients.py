"""Find the clients in a user's data: a list of datasets, or their attribute `client_ids`."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from torch.utils.data import DataLoader
from torch.utils.data import Dataset as TorchDataset

from fedlocal.data.hf_columns import is_hf_dataset
from fedlocal.data.lazy.attributes import any_dataset_has_attribute, read_per_example_attribute
from fedlocal.data.lazy.opening import JoinedDatasets
from fedlocal.data.loaders.names import factorize_names
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_CLIENT_IDS_ATTRIBUTE = "client_ids"


@dataclass(frozen=True)
class CustomSplit:
    """The training split or the test split that a user's data function has returned.

    Attributes:
        sets_by_name: The user's datasets, keyed by their names in messages.
        examples: The concatenated examples of these datasets.
        is_per_client: Whether each dataset belongs to one client.
    """

    sets_by_name: Mapping[str, Any]
    examples: JoinedDatasets
    is_per_client: bool

    @property
    def has_client_ids(self) -> bool:
        """True if any set has `client_ids`."""
        return any_dataset_has_attribute(self.sets_by_name.values(), _CLIENT_IDS_ATTRIBUTE)

    @property
    def set_indices(self) -> IntArray:
        """For each example, the index of the dataset that it comes from, [n]."""
        return np.repeat(np.arange(len(self.sets_by_name)), self.examples.sizes)


def is_dataset_or_loader(value: Any) -> bool:
    """Return whether this is a `Dataset` of torch or Hugging Face, or a `DataLoader`."""
    return isinstance(value, TorchDataset | DataLoader) or is_hf_dataset(value)


def has_per_client_datasets(loader_result: Any) -> bool:
    """Return whether a user's data function has returned a list with one dataset per client.

    The list may be the whole `loader_result`, or an element of a (train, test) tuple.
    """
    parts = loader_result if isinstance(loader_result, tuple) else (loader_result,)
    return any(
        isinstance(part, list) and any(map(is_dataset_or_loader, part[:1])) for part in parts
    )


def key_datasets_by_display_name(sets: Any, split_name: str, dataset_name: str) -> dict[str, Any]:
    """Return a dataset, or a list of per-client datasets, as a dict keyed by display name.

    Args:
        sets: The dataset or the list.
        split_name: "train" or "test".
        dataset_name: Name of the whole dataset.

    Raises:
        ValueError: An entry of a list is no dataset, or is empty.
    """
    if not isinstance(sets, list):
        return {f"the {split_name} set of dataset {dataset_name}": sets}
    sets_by_name = {
        f"the {split_name} set of client {k} of dataset {dataset_name}": dataset
        for k, dataset in enumerate(sets)
    }
    for key, dataset in sets_by_name.items():
        if not is_dataset_or_loader(dataset):
            raise ValueError(f"{key} is a {type(dataset).__name__}; give a Dataset or a DataLoader")
        if not isinstance(dataset, DataLoader) and not dataset:
            raise ValueError(f"{key} has no examples; at least 1 is needed")
    return sets_by_name


def infer_client_id_kwargs(
    splits: Sequence[CustomSplit], dataset_name: str, needs_client_ids: Callable[[], bool]
) -> dict[str, Any]:
    """Work out which client owns each example that a user's data function has returned.

    Clients are defined by a list with one dataset per client, or by an attribute `client_ids`.

    Args:
        splits: The training examples, and the test examples if there are any.
        dataset_name: The name of the dataset.
        needs_client_ids: Returns whether the run's settings ask for client ids. Only then is the
            attribute `client_ids` read; other runs partition the pooled examples.

    Returns:
        Keyword arguments for the dataset's constructor, such as `client_ids` and `client_names`;
        empty if the data define no clients or the run ignores them.

    Raises:
        ValueError: The run reads ids that are invalid.
    """
    train, *tests = splits
    if train.is_per_client:
        if len(train.sets_by_name) == 2 and not tests and not needs_client_ids():
            log.warning(
                "dataset %s: a list of two sets is two clients, which partition=natural confirms;"
                " for a training set and a test set, return a tuple",
                dataset_name,
            )
        return _client_id_kwargs_from_list(splits, dataset_name)
    if not train.has_client_ids:
        return {}
    if not needs_client_ids():
        log.warning(
            "the run ignores the client_ids of dataset %s, and partitions the pooled examples; for"
            " one client per id, start a run with partition=natural and without K",
            dataset_name,
        )
        return {}
    return _build_client_id_kwargs(*_factorize_client_ids(splits, dataset_name), dataset_name) | {
        "has_optional_ids": True
    }


def _factorize_client_ids(
    splits: Sequence[CustomSplit], dataset_name: str
) -> tuple[list[str], list[IntArray]]:
    """Read the `client_ids` attribute of a user's datasets, and number the clients from 0.

    Args:
        splits: The training split, then any test split. Splits without the attribute are skipped.
        dataset_name: The dataset's name, for messages.

    Returns:
        The sorted distinct ids as strings, and for each split an array with every example's index
        into that list.
    """
    ids = [
        read_per_example_attribute(split.sets_by_name, split.examples.x, _CLIENT_IDS_ATTRIBUTE)
        for split in splits
        if split.has_client_ids
    ]
    if len({one.dtype.kind for one in ids}) > 1:
        raise ValueError(
            f"dataset {dataset_name}: the training set has client_ids such as {ids[0][0].item()!r},"
            f" and the test set such as {ids[1][0].item()!r}; give both as integers or both as"
            " strings"
        )
    names, numbers = factorize_names(
        np.concatenate(ids), f"dataset {dataset_name}: {_CLIENT_IDS_ATTRIBUTE}"
    )
    return names, np.split(numbers, [len(ids[0])])[: len(ids)]


def _client_id_kwargs_from_list(splits: Sequence[CustomSplit], dataset_name: str) -> dict[str, Any]:
    """Return `Dataset`'s client id and name arguments for data given as one dataset per client.

    Clients are numbered by list position. If each training set has a single, distinct value of
    `client_ids`, these values become the client names.
    """
    positions = [split.set_indices for split in splits if split.is_per_client]
    if splits[0].has_client_ids:
        names, ids = _factorize_client_ids(splits, dataset_name)
        first_ids = ids[0][np.cumsum([0, *splits[0].examples.sizes[:-1]])]
        position_of = np.full(len(names), -1)
        position_of[first_ids] = np.arange(len(first_ids))
        if np.array_equal(position_of[ids[0]], positions[0]):
            client_ids = [*(position_of[one] for one in ids), *positions[len(ids) :]]
            return _build_client_id_kwargs(
                [names[first] for first in first_ids], client_ids, dataset_name
            )
    if any(split.has_client_ids for split in splits):
        log.warning(
            "the run ignores the client_ids of dataset %s, because its list defines the clients;"
            " the ids count only if each training set in the list has one id of its own",
            dataset_name,
        )
    return _build_client_id_kwargs(None, positions, dataset_name)


def _build_client_id_kwargs(
    client_names: Sequence[str] | None, client_ids_by_split: Sequence[IntArray], dataset_name: str
) -> dict[str, Any]:
    """Return the `Dataset` arguments `client_names`, `client_ids` and any `test_client_ids`.

    A warning is logged if test examples belong to clients that have no training examples.

    Args:
        client_names: The name of each client, or None.
        client_ids_by_split: The client index of each training example, then optionally that of each
            test example.
        dataset_name: The dataset's name, for the warning.
    """
    fields = {"client_names": client_names, "client_ids": client_ids_by_split[0]}
    if len(client_ids_by_split) == 1:
        return fields
    is_unknown = ~np.isin(client_ids_by_split[1], client_ids_by_split[0])
    if is_unknown.any():
        log.warning(
            "dataset %s: %d of %d test examples have client_ids without training examples, so they"
            " count only in the global test set",
            dataset_name,
            is_unknown.sum(),
            len(is_unknown),
        )
    return fields | {"test_client_ids": None if is_unknown.all() else client_ids_by_split[1]}
