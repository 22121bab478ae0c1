"""Infer classes, tokens and masks from the arrays that a user's data function returns."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from fedlocal.data.arrays import as_tensor, format_dtype
from fedlocal.data.dataset import NO_TOKEN, Dataset, are_segmentation_masks, are_token_targets
from fedlocal.data.target_check import count_classes
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Fields that a loader returns, in order.
ARRAY_FIELDS = ("x_train", "y_train", "x_test", "y_test")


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
        vocabulary_size = _infer_vocabulary_size(x_train, y_train, *test_arrays)
        return Dataset(
            dataset_name,
            x_train,
            y_train,
            x_test,
            y_test,
            vocabulary_size,
            num_tokens=vocabulary_size,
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
    num_classes = (
        None if targets[0].is_floating_point() else _infer_num_classes(dataset_name, targets)
    )
    num_classes = num_classes and max(num_classes, min_classes)
    are_tokens = x_train.dtype in (torch.int16, torch.int32, torch.int64)
    vocabulary_size = _infer_vocabulary_size(x_train, *test_arrays[:1]) if are_tokens else None
    test_targets = targets[1] if len(targets) > 1 else None
    return Dataset(
        dataset_name,
        x_train,
        targets[0],
        x_test,
        test_targets,
        num_classes,
        num_tokens=vocabulary_size,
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


def _infer_num_classes(dataset_name: str, labels_by_split: Sequence[Tensor]) -> int:
    """Count classes as the largest label plus one."""
    if len(labels_by_split[0]) == 0:
        raise ValueError(f"dataset {dataset_name}: the train set is empty")
    return count_classes(torch.cat([*labels_by_split]).numpy(force=True), f"dataset {dataset_name}")
