"""Find the classes, tokens, masks and clients in what a user's data function returns."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Subset
from torch.utils.data import Dataset as TorchDataset

from fedlocal.data.arrays import as_tensor, format_dtype
from fedlocal.data.dataset import NO_TOKEN, Dataset, are_segmentation_masks, are_token_targets
from fedlocal.data.hf_columns import is_hf_dataset
from fedlocal.data.lazy.attributes import any_dataset_has_attribute, read_per_example_attribute
from fedlocal.data.lazy.opening import JoinedDatasets
from fedlocal.data.loaders.names import factorize_names
from fedlocal.data.target_check import count_classes
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Fields that a loader returns, in order.
ARRAY_FIELDS = ("x_train", "y_train", "x_test", "y_test")

_CLIENT_IDS_ATTRIBUTE = "client_ids"


def build_dataset_from_arrays(
    arrays: Sequence[Any],
    dataset_name: str,
    min_classes: int,
    expects_floats: Callable[[Tensor], bool],
) -> Dataset:
    """Build a `Dataset` from a user's arrays, inferring the task from the targets.

    Float targets mean regression. Integer targets are class labels if they are [n], per-token
    targets if they match integer inputs [n, length], and segmentation masks if they are [n, H, W].

    Args:
        arrays: (x_train, y_train), or (x_train, y_train, x_test, y_test).
        dataset_name: The dataset's name.
        min_classes: Minimum number of classes.
        expects_floats: Returns whether the loss needs whole-number targets as floats, which
            suppresses the warning about such targets.
    """
    if len(arrays) not in (2, 4):
        raise ValueError(
            f"dataset {dataset_name}: a loader returns a fedlocal.data.Dataset, (x_train, y_train)"
            f" or (x_train, y_train, x_test, y_test), got {len(arrays)} parts; for your own"
            " clients, return a list of torch Datasets"
        )
    x_train, y_train, *test_arrays = (
        as_tensor(part, f"dataset {dataset_name}: {key}")
        for key, part in zip(ARRAY_FIELDS, arrays, strict=False)
    )
    x_test, y_test = test_arrays or (None, None)
    if are_token_targets(x_train, y_train):
        num_tokens = _infer_vocabulary_size(x_train, y_train, *test_arrays)
        return Dataset(
            dataset_name, x_train, y_train, x_test, y_test, num_tokens, num_tokens=num_tokens
        )
    if are_segmentation_masks(x_train, y_train):
        mask_values = torch.cat([y.unique().long() for y in (y_train, y_test) if y is not None])
        count = count_classes(
            mask_values[mask_values != NO_TOKEN].numpy(force=True), f"dataset {dataset_name}"
        )
        return Dataset(dataset_name, x_train, y_train, x_test, y_test, max(count, min_classes))
    targets = [
        _convert_targets(dataset_name, y, expects_floats)
        for y in (y_train, y_test)
        if y is not None
    ]
    if len({y.is_floating_point() for y in targets}) > 1:
        dtypes = " and y_test ".join(str(y.dtype) for y in targets)
        raise ValueError(
            f"dataset {dataset_name}: y_train is {dtypes}; give both as integers for classes, or"
            " both as floats for regression"
        )
    num_classes = None
    if not targets[0].is_floating_point():
        if len(targets[0]) == 0:
            raise ValueError(f"dataset {dataset_name}: the train set is empty")
        count = count_classes(torch.cat(targets).numpy(force=True), f"dataset {dataset_name}")
        num_classes = count and max(count, min_classes)
    are_tokens = x_train.dtype in (torch.int16, torch.int32, torch.int64)
    num_tokens = _infer_vocabulary_size(x_train, *test_arrays[:1]) if are_tokens else None
    test_targets = targets[1] if len(targets) > 1 else None
    return Dataset(
        dataset_name, x_train, targets[0], x_test, test_targets, num_classes, num_tokens=num_tokens
    )


def _infer_vocabulary_size(*token_tensors: Tensor) -> int:
    """Return the largest token id in the tensors plus one."""
    return 1 + max((int(part.long().amax()) for part in token_tensors if part.numel()), default=0)


def _convert_targets(
    dataset_name: str, y: Tensor, expects_floats: Callable[[Tensor], bool]
) -> Tensor:
    """Return class indices as int64, and regression targets [n] as a column [n, 1].

    Float targets that are all whole numbers may be mistyped labels. They cause a warning about the
    dataset `dataset_name`, unless `expects_floats(y)` says that the loss needs floats.
    """
    if y.is_floating_point():
        # A stated loss, such as BCELoss, may need its labels as floats.
        if len(y) and y.dim() < 3 and bool((y == y.round()).all()) and not expects_floats(y):
            log.warning(
                "dataset %s: the targets are %s and are read for regression, though all are whole"
                " numbers; class indices are integers: y.long(), or for one-hot rows y.argmax(1)",
                dataset_name,
                format_dtype(y.dtype),
            )
        return y.unsqueeze(1) if y.dim() == 1 else y
    if y.dim() != 1:
        raise ValueError(
            f"dataset {dataset_name}: y is {format_dtype(y.dtype)} {list(y.shape)}; classes are"
            " indices [n] (for one-hot rows use y.argmax(1)), and regression targets are floats"
        )
    return y.to(torch.int64)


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
        if not tests:
            _check_sets_are_clients([*train.sets_by_name.values()], dataset_name, needs_client_ids)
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
    names, ids = _factorize_client_ids(splits, dataset_name)
    return _build_client_id_kwargs(names, ids, dataset_name) | {"has_optional_ids": True}


def _check_sets_are_clients(
    sets: Sequence[Any], dataset_name: str, is_confirmed: Callable[[], bool]
) -> None:
    """Refuse a list that looks like `random_split`'s training, validation and test examples.

    Such parts are two subsets of one set, or three of which the first has most of the examples.
    Any other list of two sets gives a warning.
    """
    parts: list[Any] = [one.dataset if isinstance(one, DataLoader) else one for one in sets]
    wholes = {id(one.dataset) if isinstance(one, Subset) else None for one in parts}
    are_parts = len(wholes) == 1 and None not in wholes
    has_main_part = are_parts and len(parts) == 3 and len(parts[0]) > sum(map(len, parts[1:]))
    if not (len(parts) == 2 or has_main_part) or is_confirmed():
        return
    if are_parts:
        raise ValueError(
            f"dataset {dataset_name} returns a list of {len(parts)} parts of one set, as"
            " random_split does, and the run would train on all of them; return a tuple (training"
            " set, test set), or give partition=natural if each part is a client"
        )
    log.warning(
        "dataset %s: a list of two sets is two clients, which partition=natural confirms; for a"
        " training set and a test set, return a tuple",
        dataset_name,
    )


def _factorize_client_ids(
    splits: Sequence[CustomSplit], dataset_name: str
) -> tuple[list[str], list[IntArray]]:
    """Read the `client_ids` attribute of the splits that have one, and number the clients from 0.

    Returns:
        The sorted distinct ids as strings, and for each split every example's index into them.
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

    `client_ids_by_split` has the client index of each training example, then of any test examples.
    A warning is logged if test examples belong to clients that have no training examples.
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
