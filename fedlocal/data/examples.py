"""Convert users' examples to tensors (x, y), and validate them.

Examples come from Python or from a dataset of the configuration. Both are validated here. Each
error message begins with the client or set that the examples belong to.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

from fedlocal.data.arrays import (
    array_to_tensor,
    as_inputs,
    as_targets,
    as_tensor,
    check_data_fits_in_memory,
    format_dtype,
    match_device_and_float_dtype,
)
from fedlocal.data.hf_columns import (
    infer_column_selection,
    is_hf_dataset,
    read_hf_inputs_and_targets,
    read_transformed_items,
)
from fedlocal.data.loaders.class_lists import check_class_lists
from fedlocal.data.pixels import Pixels
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_ACCEPTED_FORMS = "a pair (x, y), a map-style Dataset of (x, y) or a list of (x, y)"


class UnequalShapes(ValueError):
    """Raised when the examples of a dataset cannot be stacked because their shapes differ."""


def examples_to_tensors(
    examples: Any, display_name: str, pixels: Pixels | None = None
) -> tuple[Tensor, Tensor]:
    """Convert one set of examples to tensors and check them.

    A Dataset and a list are read once, item by item, and stacked: a random transform is drawn once
    for the whole run, unless the run streams its data.

    Args:
        examples: A pair (x [n, ...], y [n, ...]) of tensors or numpy arrays, a TensorDataset of two
            tensors, any map-style Dataset of items (x, y), a list of such items, or a `Dataset` of
            Hugging Face, see `fedlocal.data.hf_columns`.
        display_name: The client or set that holds the examples, for messages: "client 3".
        pixels: Normalization of uint8 images; None for other inputs.

    Returns:
        Inputs, float32, float64, or int64 for token indices (uint8 with `pixels`); targets,
        float32, float64 or int64. Float16 and bfloat16 become float32, and shorter integers int64,
        both without loss.

    Raises:
        ValueError: NaN or inf, no examples, different lengths, bytes without `pixels`, anything
            that is not an array of numbers.

    >>> x, y = examples_to_tensors((np.ones((2, 3)), np.array([True, False])), "client 0")
    >>> x.shape, x.dtype, y.tolist()
    (torch.Size([2, 3]), torch.float64, [1, 0])
    """
    x, y = extract_inputs_and_targets(examples, display_name)
    if pixels is None:
        inputs = as_inputs(x, f"{display_name}: x")
    else:
        inputs = as_tensor(x, f"{display_name}: x")
        pixels.check(inputs)
    targets = as_targets(y, f"{display_name}: y")
    if len(inputs) != len(targets) or len(inputs) == 0:
        raise ValueError(
            f"{display_name} has {len(inputs)} inputs and {len(targets)} targets; both must be"
            " equal and at least 1"
        )
    return inputs, targets


def validate_client_datasets(client_datasets: Any) -> list[Any]:
    """Validate the per-client training data that a user has passed, and return them as a list.

    A warning is logged if the clients' datasets give the same class index to different classes.

    Raises:
        ValueError: `client_datasets` is empty, or is a dict, a single (x, y) pair or a single
            dataset.
    """
    type_name = type(client_datasets).__name__
    if _is_dataset_dict(client_datasets):
        raise ValueError(
            f"clients is a DatasetDict of {', '.join(client_datasets)}; pass a list of partitions,"
            ' for example [clients["train"].shard(8, k) for k in range(8)]'
        )
    if isinstance(client_datasets, Mapping):
        raise ValueError(f"clients is a {type_name}; pass a list: list(clients.values())")
    if isinstance(client_datasets, DataLoader):
        raise ValueError(
            "clients is a DataLoader, and each of its batches would be a client; pass a list, for"
            f" each client {_ACCEPTED_FORMS}"
        )
    is_single = isinstance(client_datasets, Dataset | Tensor | np.ndarray)
    if is_single or is_hf_dataset(client_datasets) or not isinstance(client_datasets, Iterable):
        raise ValueError(
            f"clients is a {type_name}; pass a list, for each client {_ACCEPTED_FORMS}"
        )
    listed = list(client_datasets)
    if any(isinstance(each, Tensor | np.ndarray) for each in listed):
        raise ValueError(
            "clients is a list of arrays, perhaps one pair (x, y); pass one pair per client,"
            " [(x, y)] for a single client"
        )
    if not listed:
        raise ValueError("no clients were given; pass one (x, y) pair of tensors per client")
    check_class_lists({f"client {number}": each for number, each in enumerate(listed)})
    return listed


def log_hf_column_selection(dataset: Any, display_name: str) -> None:
    """Log the input and target columns of a Hugging Face `Dataset`; ignore other datasets."""
    if not is_hf_dataset(dataset):
        return
    columns = infer_column_selection(dataset, display_name)
    log.warning("columns of the clients: %s", columns)
    if "attention_mask" in columns.others:
        log.warning(
            "the model does not get attention_mask; to keep all columns, pass DataLoaders, or a"
            " function that passes a batch to the model: simulate(forward=f), model.forward=mine.f"
        )


def check_compatible_examples(
    tensor_pairs: Sequence[tuple[Tensor, Tensor]], dataset_names: Sequence[str]
) -> None:
    """Raise ValueError unless all datasets' (x, y) agree in example shape, dtype and device."""
    for part, tensors in zip("xy", zip(*tensor_pairs, strict=True), strict=True):
        first = _describe_tensor(tensors[0])
        for name, tensor in zip(dataset_names, tensors, strict=True):
            if _describe_tensor(tensor) != first:
                raise ValueError(
                    f"{name} has {part} of {_describe_tensor(tensor)},"
                    f" and {dataset_names[0]} of {first}; all must"
                    " have examples of one shape and dtype, on one device"
                )


def convert_like_training_data(
    inputs: Tensor, targets: Tensor, train_inputs: Tensor, train_targets: Tensor, name: str
) -> tuple[Tensor, Tensor]:
    """Move a further dataset, such as a test set, to the device and dtypes of the training data.

    `inputs` is [n, ...]. Float targets [n] become [n, 1] if the training targets are one column.

    Raises:
        ValueError: The examples still differ from the training examples in shape or dtype.
    """
    if targets.dim() == 1 and targets.is_floating_point() and train_targets.shape[1:] == (1,):
        targets = targets[:, None]
    inputs = match_device_and_float_dtype(inputs, train_inputs, f"{name}: x")
    targets = match_device_and_float_dtype(targets, train_targets, f"{name}: y")
    check_compatible_examples([(train_inputs, train_targets), (inputs, targets)], ["clients", name])
    return inputs, targets


def reject_list_of_test_sets(
    test_data: Any, train_inputs: Tensor, split_name: str = "test"
) -> None:
    """Raise ValueError if the user has passed a list of test sets where one is expected.

    Each (x, y) in a list would be misread as a single example. The mistake is recognized by a first
    x that has the shape of a whole batch of `train_inputs` [n, ...].
    """
    first = test_data[0] if isinstance(test_data, list) and test_data else None
    shape = getattr(first[0], "shape", None) if isinstance(first, tuple) and first else None
    if (
        shape is not None
        and len(shape) == train_inputs.dim()
        and shape[1:] == train_inputs.shape[1:]
    ):
        raise ValueError(
            f"{split_name} is a list whose first pair has inputs {list(shape)}, but each pair in a"
            f" list is read as one example; pass all examples as one pair: {split_name}=(x, y)"
        )


def extract_inputs_and_targets(dataset: Any, display_name: str) -> tuple[Any, Any]:
    """Extract the inputs and targets of a dataset, without validating their values.

    Raises:
        ValueError: Not a pair, a map-style Dataset of items (x, y), or a list of such items.
    """
    if isinstance(dataset, TensorDataset):
        dataset = dataset.tensors
        if len(dataset) != 2:
            raise ValueError(
                f"{display_name} is a TensorDataset of {len(dataset)} tensors; x and y needed"
            )
    if isinstance(dataset, tuple) and len(dataset) == 2:
        return dataset
    if (
        isinstance(dataset, list)
        and len(dataset) == 2
        and isinstance(dataset[0], Tensor | np.ndarray)
    ):
        return dataset[0], dataset[1]
    if isinstance(dataset, DataLoader):
        raise ValueError(
            f"{display_name} is a DataLoader, whose sampler and collate_fn are not used here; pass"
            " the loaders to simulate itself"
        )
    if is_hf_dataset(dataset):
        columns = infer_column_selection(dataset, display_name)
        items = read_transformed_items(dataset, columns, display_name)
        if items is not None:
            return _stack_dataset(items, display_name)
        return read_hf_inputs_and_targets(dataset, columns, display_name)
    if _is_dataset_dict(dataset):
        raise ValueError(
            f"{display_name} is a DatasetDict of {', '.join(dataset)}; pass one of them, as"
            " given[NAME]"
        )
    if isinstance(dataset, list | Dataset) and not isinstance(dataset, IterableDataset):
        return _stack_dataset(dataset, display_name)
    cause = ", whose examples cannot be read by index" * isinstance(dataset, IterableDataset)
    raise ValueError(f"{display_name} is a {type(dataset).__name__}{cause}; pass {_ACCEPTED_FORMS}")


def _is_dataset_dict(value: Any) -> bool:
    """Return whether this is a `DatasetDict` of Hugging Face, such as train and test."""
    return isinstance(value, Mapping) and any(map(is_hf_dataset, value.values()))


def _stack_dataset(dataset: Any, display_name: str) -> tuple[Tensor, Tensor]:
    """Read all items of a map-style dataset, and stack them into inputs and targets."""
    if not hasattr(dataset, "__len__") or len(dataset) == 0:
        raise ValueError(f"{display_name} has no examples, or has no length; at least 1 is needed")
    first = item_to_tensor_pair(dataset[0], display_name, 0)
    if not isinstance(dataset, list):
        # The examples and their stack exist at the same time.
        check_data_fits_in_memory(
            display_name, len(dataset), 2 * sum(part.nbytes for part in first)
        )
    others = (
        item_to_tensor_pair(dataset[row], display_name, row) for row in range(1, len(dataset))
    )
    inputs, targets = map(list, zip(first, *others, strict=True))
    x = _stack_tensors(inputs, f"{display_name}: x")
    return x, _stack_tensors(targets, f"{display_name}: y")


def item_to_tensor_pair(item: Any, dataset_name: str, row: int) -> tuple[Tensor, Tensor]:
    """Convert one (x, y) item of a user's dataset to an input tensor and a target tensor.

    Raises:
        ValueError: The item is not a pair of numeric values.
    """
    if not isinstance(item, tuple | list) or len(item) != 2:
        raise ValueError(
            f"{dataset_name}: example {row} is a {type(item).__name__}; it must be a pair (x, y)"
        )

    def convert(value: Any, part: str) -> Tensor:
        name = f"{dataset_name}: {part} of example {row}"
        if type(value).__module__.startswith("PIL."):
            raise ValueError(f"{name} is a PIL image; give the dataset transform=ToTensor()")
        return value.detach() if isinstance(value, Tensor) else array_to_tensor(value, name)

    x, y = item
    return convert(x, "x"), convert(y, "y")


def _stack_tensors(values: list[Tensor], display_name: str) -> Tensor:
    """Stack one tensor per example into [n, ...]; `display_name` names them in errors.

    Raises:
        UnequalShapes: An example's shape differs from that of the first example.
        ValueError: An example's dtype differs from that of the first example.
    """
    forms = [(format_dtype(value.dtype), list(value.shape)) for value in values]
    bad = next((row for row, form in enumerate(forms) if form != forms[0]), None)
    if bad is not None:
        error_type = ValueError if forms[bad][1] == forms[0][1] else UnequalShapes
        raise error_type(
            f"{display_name} of example {bad} is {forms[bad][0]} {forms[bad][1]}, and of example 0"
            f" {forms[0][0]} {forms[0][1]}; all examples must have one shape and dtype, or come"
            " from a DataLoader whose collate_fn joins them"
        )
    return torch.stack(values)


def _describe_tensor(tensor: Tensor) -> str:
    """Format a tensor's dtype, per-example shape and any non-CPU device for a message."""
    device = "" if tensor.device.type == "cpu" else f" on {tensor.device}"
    return f"{format_dtype(tensor.dtype)} {list(tensor.shape[1:])}{device}"
