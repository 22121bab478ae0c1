"""The dataset of one machine of a deployment, and the checks that a node's data fit a run."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.tables.columns import BadCell
from fedlocal.data.tables.machines.agreement import Schema
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import list_causes

# Note on every error in loading a machine's local data.
LOADING_ERROR_NOTE = "while loading this site's data"


@dataclass(frozen=True, eq=False, repr=False)
class NodeDataset(Dataset):
    """The dataset as one machine of a deployment sees it; remote examples are placeholders.

    Attributes:
        stated_shape: The `input_shape` with which to build the model if the examples may have any
            structure. Setting it turns off validation. None for plain (x, y) tensors.
        schema: The class indices and hashed column names, which are compared across machines; None
            if this machine has no examples.
    """

    stated_shape: tuple[int, ...] | None = None
    schema: Schema | None = None

    def validate(self) -> None:
        if self.stated_shape is None:
            super().validate()

    @property
    def has_labels(self) -> bool:
        return self.stated_shape is None and super().has_labels

    @property
    def input_shape(self) -> tuple[int, ...]:
        return super().input_shape if self.stated_shape is None else self.stated_shape

    @property
    def num_outputs(self) -> int:
        return self.num_classes or 1


@dataclass(frozen=True, eq=False, repr=False)
class FunctionDataset(NodeDataset):
    """The dataset that a site's data function (`FILE.py:NAME`) has returned.

    Attributes:
        sets: The user's training and test `Dataset`s that the examples come from, if any.
        columns: The names of the input columns and of the target columns, which stay at the site.
    """

    sets: Sequence[Any] = ()
    columns: tuple[Sequence[str], Sequence[str]] = ((), ())


@dataclass(frozen=True, eq=False, repr=False)
class FolderDataset(Dataset):
    """The dataset in a site's image folder.

    Attributes:
        files: The path of each training image, followed by the path of each test image.
    """

    files: Sequence[str] = ()


def get_schema(data: Dataset) -> Schema | None:
    """Return the class and column description that a deployment compares across its machines.

    The result is None if `data` is not a deployment's dataset, or the machine has no examples.
    """
    return data.schema if isinstance(data, NodeDataset) else None


def has_float_x_and_scalar_y(data: Dataset) -> bool:
    """Return whether each example is one float tensor with a scalar target."""
    x = data.x_train
    y = data.y_train
    return x.is_floating_point() and y.numel() == len(y) and not isinstance(x, CollatedInputs)


def create_placeholder_examples(
    count: int, shape: tuple[int, ...], num_classes: int | None
) -> tuple[Tensor, Tensor]:
    """Return all-zero inputs and targets that stand in for `count` examples on other machines.

    Both are expanded views of one row, so they take almost no memory. Inputs are [count, *shape].
    Targets are class indices [count], or floats [count, 1] if `num_classes` is None.
    """
    x = torch.zeros(1, *shape).expand(count, *shape)
    target = torch.zeros(1, 1) if num_classes is None else torch.zeros(1, dtype=torch.int64)
    return x, target.expand(count, *target.shape[1:])


def pad_with_placeholders(
    local_data: Dataset, local_rows: IntArray, total_rows: int
) -> tuple[Tensor, Tensor]:
    """Embed a site's training examples in tensors that have a row for every site's examples.

    The rows of other sites are zeros. For streamed or structured examples, they repeat the nearest
    local example instead.

    Args:
        local_data: This site's dataset.
        local_rows: The consecutive positions of this site's examples in the result.
        total_rows: The total number of rows.

    Returns:
        The inputs and the targets, each with `total_rows` rows.
    """
    x = local_data.x_train
    y = local_data.y_train
    if isinstance(x, CollatedInputs) and not x.stream.targets.is_floating_point():
        # A machine may hold a single class, which does not count as labels elsewhere.
        y = x.stream.targets[x.rows].long().clamp(0)

    def pad(values: Tensor) -> Tensor:
        nearest = (np.arange(total_rows) - local_rows[0]).clip(0, len(local_rows) - 1)
        if isinstance(values, StreamedInputs):
            return values.select_rows(nearest)
        if not has_float_x_and_scalar_y(local_data):
            # Zeros need not be valid examples.
            return values[torch.from_numpy(nearest)]
        zeros = values.new_zeros(total_rows, *values.shape[1:])
        return zeros.index_copy_(0, torch.from_numpy(local_rows), values)

    return pad(x), pad(y)


class SetupError(ValueError):
    """Raised when a deployment machine's data or setup conflicts with the run's settings.

    The message reveals no individual example, so it is safe to send to the server.
    """


class OwnTableError(ValueError):
    """A machine's local table cannot be loaded.

    The message may quote private cell values; `location` locates the error without quoting any.
    """

    @property
    def location(self) -> str:
        """Line and column of the error, as far as they are known."""
        line = re.search(r", line \d+", str(self))
        cell = next((cause for cause in list_causes(self) if isinstance(cause, BadCell)), None)
        return (line[0] if line else "") + ("" if cell is None else f", column {cell.column}")


def check_class_count(path: str, data: Dataset, num_classes: int | None) -> None:
    """Raise `SetupError` if a site's data function lists more or fewer classes than the run has."""
    names = data.preparation and data.preparation.target.classes
    if names and num_classes and len(names) != num_classes:
        raise SetupError(
            f"{path} does not number dataset.num_classes={num_classes} classes; its list of"
            " classes, such as class_to_idx, must include those that this site lacks"
        )


def check_input_shape_and_task(
    path: str, data: Dataset, input_shape: tuple[int, ...] | None, num_classes: int | None
) -> None:
    """Raise `SetupError` if a machine's examples do not fit the run's input shape or task.

    A `input_shape` of None allows examples of any structure. A `num_classes` of None means
    regression.
    """
    x = data.x_train
    y = data.y_train
    if input_shape is not None and not has_float_x_and_scalar_y(data):
        raise SetupError(
            f"{path}: the examples are not read as one tensor of floats with one class or number;"
            " give dataset.structured=true"
        )
    if input_shape is not None and tuple(x.shape[1:]) != input_shape:
        is_gray = x.dim() == 4 and x.shape[1] == 3 and input_shape == (1, *x.shape[2:])
        raise SetupError(
            f"{path}: an input is {list(x.shape[1:])}, dataset.input_shape is {list(input_shape)}"
            + "; dataset.channels=1 reads a folder of images as gray" * is_gray
        )
    if (num_classes is None) != y.is_floating_point() and not isinstance(x, CollatedInputs):
        kind = "numbers" if y.is_floating_point() else "class indices"
        raise SetupError(
            f"{path}: the targets are {kind}, dataset.num_classes is {num_classes}; set it to the"
            " number of classes, or null for regression"
        )
