"""Count the classes of a dataset, and check that its targets suit a classification loss."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray
from torch import Tensor

from fedlocal.data.arrays import format_dtype
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Number of targets that are looked at together.
_TARGETS_PER_BLOCK = 1 << 18


def count_classes(labels: ArrayLike, source_name: str) -> int:
    """Count classes as the largest label plus one, and warn about classes without examples.

    Args:
        labels: Integer labels of all examples, [n].
        source_name: The file, for messages.

    Raises:
        ValueError: A label far beyond the number of examples, which is a mistake or an id.

    >>> count_classes([0, 2, 1, 2], "d.npz")
    3
    """
    unique_labels = np.unique(np.asarray(labels))
    if not len(unique_labels):
        return 0
    low = int(unique_labels[0])
    high = int(unique_labels[-1])
    count = np.size(labels)
    if high >= max(1000, count):
        raise ValueError(
            f"{source_name}: labels run up to {high} in {count} examples; number the classes from 0"
        )
    if low >= 0 and len(unique_labels) <= high:
        log.warning(
            "%s: labels run from %d to %d and %d of the classes 0 to %d have no examples",
            source_name,
            low,
            high,
            1 + high - len(unique_labels),
            high,
        )
    return 1 + high


def squeeze_targets(y: NDArray[Any]) -> NDArray[Any]:
    """Squeeze targets [n, 1], as Keras stores labels, to [n]; return other shapes unchanged."""
    return y[:, 0] if y.ndim == 2 and y.shape[1] == 1 else y


def detect_label_offset(labels: ArrayLike, num_classes: int | None) -> int:
    """Return the offset to subtract from labels: 1 if they seem to count from 1, otherwise 0.

    Labels count from 1 if all are positive and the largest equals the number of classes.

    Args:
        labels: Integer labels of all examples, [n].
        num_classes: The number of classes; None uses the number of distinct labels.

    >>> detect_label_offset([3, 1, 2, 1], None)
    1
    >>> detect_label_offset([3, 1, 0], None)
    0
    >>> detect_label_offset([3, 1], 3)
    1
    """
    unique_labels = np.unique(np.asarray(labels))
    return int(
        len(unique_labels) > 0
        and unique_labels[0] > 0
        and unique_labels[-1] == (num_classes or len(unique_labels))
    )


def check_class_index_targets(
    output_shape: Sequence[int], targets: Tensor, name: str = "y"
) -> None:
    """Raise ValueError unless the targets are valid class indices for `losses.cross_entropy`.

    Args:
        output_shape: Shape of the model's output for a batch, (batch, ..., C); C = 1 is the logit
            of class 1 against class 0.
        targets: All targets, [n, ...]; must be int64 class indices, 0..C-1 (0..1 for C = 1), of
            shape [n, *output_shape[1:-1]].
        name: Name of the targets in messages.

    Raises:
        ValueError: One-hot rows, floating labels, another shape, a label that is not a class.

    >>> import torch
    >>> check_class_index_targets((32, 10), torch.tensor([0, 9]))
    """
    outputs = output_shape[-1]
    classes = max(output_shape[-1], 2)
    wanted = list(output_shape[1:-1])
    if targets.dim() == len(wanted) + 2 and _is_one_hot(targets, classes):
        raise ValueError(
            f"{name} is one-hot {list(targets.shape)}; cross_entropy takes class indices:"
            f" pass {name}.argmax({targets.dim() - 1})"
        )
    if list(targets.shape[1:]) != wanted:
        fix = f": pass {name}.squeeze(-1)" if list(targets.shape[1:]) == [*wanted, 1] else ""
        fix = fix.replace(".squeeze", ".long().squeeze") if targets.is_floating_point() else fix
        raise ValueError(
            f"{name} is {list(targets.shape)} and the model's output"
            f" {_format_batch_shape(output_shape[1:])}; cross_entropy takes class indices"
            f" {[len(targets), *wanted]}{fix}"
        )
    if targets.is_floating_point():
        whole = bool((targets == targets.round()).all())
        raise ValueError(
            f"{name} is {format_dtype(targets.dtype)}, and cross_entropy takes class indices: "
            + (f"pass {name}.long()" if whole else "for regression pass loss=fedlocal.MSE()")
        )
    skip = "pass loss=fedlocal.CrossEntropy(ignore_index={})"
    _check_label_range(targets, outputs, classes, name, skip)


def check_torch_class_targets(
    output_shape: Sequence[int], targets: Tensor, ignore_index: int = -100, name: str = "y"
) -> None:
    """Raise ValueError if the targets do not suit a torch loss such as `nn.CrossEntropyLoss`.

    Shapes that are neither class indices nor one-hot rows are left to the loss.

    Args:
        output_shape: Shape of the model's output for a batch, (batch, C, ...).
        targets: All targets, [n, ...]: class indices, or probabilities of the output's shape.
        ignore_index: Index that the loss leaves out.
        name: Name of the targets in messages.

    Raises:
        ValueError: One-hot integers, floating labels, a column [n, 1], a label that is not a class.

    >>> import torch
    >>> check_torch_class_targets((32, 10), torch.tensor([0, 9, -100]))
    """
    target_shape = list(targets.shape[1:])
    outputs = list(output_shape[1:])
    if not outputs or (targets.is_floating_point() and target_shape == outputs):
        return
    if target_shape == outputs and _is_one_hot(targets.movedim(1, -1), outputs[0]):
        raise ValueError(
            f"{name} is one-hot {list(targets.shape)}; the loss takes class indices: pass"
            f" {name}.argmax(1)"
        )
    if target_shape == [*outputs[1:], 1]:
        raise ValueError(
            f"{name} is {list(targets.shape)} and the model's output"
            f" {_format_batch_shape(outputs)}; the loss takes class indices"
            f" {[len(targets), *outputs[1:]]}: pass {name}.squeeze(-1)"
        )
    if target_shape != outputs[1:]:
        return
    if targets.is_floating_point():
        raise ValueError(
            f"{name} is {format_dtype(targets.dtype)}, and the loss takes class indices: pass"
            f" {name}.long()"
        )
    if are_valid_class_indices(targets, outputs[0]):
        return
    counted = targets[targets != ignore_index]
    if len(counted):
        _check_label_range(counted, outputs[0], outputs[0], name, "give the loss ignore_index={}")


def are_valid_class_indices(targets: Tensor, num_classes: int) -> bool:
    """Return whether all targets are in 0..classes-1, without a copy of them."""
    return targets.numel() == 0 or 0 <= int(targets.amin()) <= int(targets.amax()) < num_classes


def has_target_value(targets: Tensor, value: int) -> bool:
    """Return whether any target has this value, without a copy of all targets."""
    if targets.numel() == 0 or value < targets.amin().item() or value > targets.amax().item():
        return False
    return any((block == value).any() for block in iterate_target_blocks(targets))


def iterate_target_blocks(targets: Tensor) -> Iterator[Tensor]:
    """Yield the targets [n, ...] in blocks of rows, to bound the memory for large token files."""
    step = max(1, _TARGETS_PER_BLOCK // max(1, targets.shape[1:].numel()))
    return (targets[first : first + step] for first in range(0, len(targets), step))


def _check_label_range(
    targets: Tensor, num_outputs: int, num_classes: int, name: str, ignore_advice: str
) -> None:
    """Raise ValueError, with a likely fix, if a label is outside 0..num_classes-1.

    A model with a single logit has two classes. `ignore_advice` says how to make the loss ignore a
    negative label, with `{}` for that label.
    """
    low = int(targets.amin())
    high = int(targets.amax())
    if 0 <= low and high < num_classes:
        return
    prefix = f"labels run from {low} to {high} and the model has {num_outputs} output"
    prefix += f"{'' if num_outputs == 1 else 's'}, classes are 0 to {num_classes - 1}: "
    if low == 1 and high == num_classes:
        raise ValueError(f"{prefix}subtract 1")
    if low == -1 and set(targets.unique().tolist()) == {-1, 1}:
        raise ValueError(f"{prefix}pass ({name} + 1) // 2")
    if low < 0:
        below = targets[targets < 0]
        advice = f"leave out the {len(below)} labels below 0"
        if bool((below == low).all()):
            advice += f", or {ignore_advice.format(low)} to skip them"
        raise ValueError(prefix + advice)
    raise ValueError(f"{prefix}make the model with {high + 1} outputs, or renumber the labels")


def _is_one_hot(targets: Tensor, num_classes: int) -> bool:
    """Return whether the last dimension holds one-hot vectors of length `num_classes` (>= 2)."""
    ones = targets == 1
    has_single_one = bool(((targets == 0) | ones).all()) and bool((ones.sum(-1) == 1).all())
    return targets.shape[-1] > 1 and targets.shape[-1] == num_classes and has_single_one


def _format_batch_shape(example_shape: Sequence[int]) -> str:
    return f"[n, {', '.join(map(str, example_shape))}]"
