"""The dataset of one machine of a deployment, its schema, and the checks that it fits a run.

A deployment compares schemas to check that all sites encode their data in the same way.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.hf_columns import infer_column_selection, is_hf_dataset
from fedlocal.data.lazy.inputs import CollatedInputs, StreamedInputs
from fedlocal.data.loaders.class_lists import SHARED_CLASSES_ADVICE, list_class_numberings
from fedlocal.data.loaders.custom_contents import ARRAY_FIELDS, is_dataset_or_loader
from fedlocal.data.loaders.names import (
    ClassNumbering,
    check_class_numberings,
    index_class_names,
    is_partial_numbering,
)
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.data.pixels import IMAGENET
from fedlocal.data.tables.columns import BadCell, format_name_list
from fedlocal.data.tables.machines.agreement import (
    Schema,
    differ_only_in_column_order,
    digest_column_names,
)
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import list_causes
from fedlocal.utils.deviations import refuse_deviation

# Note on every error in loading a machine's local data.
LOADING_ERROR_NOTE = "while loading this site's data"

_SPLIT_DISPLAY_NAMES = ("the training set", "the test set")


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
    local example instead. `local_rows` are the consecutive positions of this site's examples.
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


def infer_schema(data: Dataset) -> Schema:
    """Return a dataset's schema: its class indices, hashed column names and image normalization."""
    return get_schema(data) or Schema(
        classes=index_class_names(_list_recorded_class_names(data)),
        input_columns=digest_column_names(list_input_column_names(data)),
        is_standardized=get_image_normalization(data) == IMAGENET,
    )


def build_custom_data_schema(
    data: Dataset,
    numberings: Sequence[ClassNumbering],
    columns: tuple[Sequence[str], Sequence[str]],
    num_classes: int | None,
) -> Schema:
    """Describe the classes and columns of the data from a site's custom loading function.

    Args:
        data: The function's result as a `Dataset`.
        numberings: The mappings from class name to label index that the returned datasets declare.
        columns: The input column names and the target column names; only their hashes are stored.
        num_classes: The run's number of classes, if it is known.
    """
    classes = {name: number for one in numberings for name, number in one.numbers.items()}
    return replace(
        infer_schema(data),
        # The order of a dict may be that in which the classes occur in the rows.
        classes=dict(sorted(classes.items(), key=lambda item: item[::-1])),
        is_short=is_partial_numbering(classes, num_classes),
        input_columns=digest_column_names(columns[0]),
        target_columns=digest_column_names(columns[1]),
        is_function=True,
    )


def _list_recorded_class_names(data: Dataset) -> Sequence[str]:
    """Return the class names recorded in a dataset's preprocessing or vocabulary; () if none."""
    holder = data.preparation.target if data.preparation else data.vocabulary
    return getattr(holder, "classes", None) or ()


def list_input_column_names(data: Dataset) -> list[str]:
    """Return the input column names recorded in a dataset's table preprocessing; [] if none."""
    return [column.name for column in data.preparation.columns] if data.preparation else []


def find_class_numberings(
    loader_result: Any, data: Dataset, num_classes: int | None
) -> list[ClassNumbering]:
    """Return the class numberings (class name to index) in the result of a site's data function.

    `data` is that result as a `Dataset`. Two numberings that conflict raise ValueError.
    """
    if names := _list_recorded_class_names(data):
        return [ClassNumbering(_SPLIT_DISPLAY_NAMES[0], index_class_names(names), is_strict=True)]
    numberings = list[ClassNumbering]()
    sets = loader_result if isinstance(loader_result, tuple) else (loader_result,)
    for name, dataset, y in zip(
        _SPLIT_DISPLAY_NAMES, sets, (data.y_train, data.y_test), strict=False
    ):
        declared = list_class_numberings({name: dataset})
        # A numbering that is not strict counts only if it fits the labels and `num_classes`.
        numbers = {number for one in declared for number in one.numbers.values()}
        labels = [] if y is None or y.dim() > 1 or y.is_floating_point() else y.unique().tolist()
        # A model with one logit has two classes.
        is_too_long = num_classes is not None and max(numbers, default=0) >= max(num_classes, 2)
        is_used = not is_too_long and all(label in numbers or label < 0 for label in labels)
        numberings += [one for one in declared if one.is_strict or is_used]
    check_class_numberings(numberings, SHARED_CLASSES_ADVICE)
    return numberings


def find_column_names(loader_result: Any, data: Dataset) -> tuple[list[str], list[str]]:
    """Return the input column names and target column names of a site's custom data.

    `loader_result` is what the site's data function has returned, such as DataFrames, and `data` is
    that value as a `Dataset`. A list is empty if the columns have no names.

    Raises:
        ValueError: The test set has the columns of the training set in another order.
    """
    parts = loader_result if isinstance(loader_result, tuple | list) else (loader_result,)
    names = [one for part in parts for one in _list_column_names_per_table(part, data)]
    # A function may return no test set.
    names += [[] for _ in range(4 - len(names))]
    x_train, y_train, x_test, y_test = names[:4]
    _check_matching_columns(x_train, x_test)
    _check_matching_columns(y_train, y_test)
    return x_train or x_test or list_input_column_names(data), y_train or y_test


def _list_column_names_per_table(returned_value: Any, data: Dataset) -> list[list[str]]:
    """Return the column names of each table in one value that a site's data function returned.

    A DataFrame or array gives one list; a dataset or an (x, y) pair gives two (inputs, targets); an
    object with `x_train` to `y_test` gives four. A list is empty if the columns have no names or
    their order does not matter.
    """
    if is_hf_dataset(returned_value):
        if isinstance(data.x_train, CollatedInputs) or returned_value.format["type"] == "custom":
            # The columns are read by name.
            return [[], []]
        inputs = infer_column_selection(returned_value, data.name).inputs
        return [_to_comparable_column_names(inputs), []]
    if is_dataset_or_loader(returned_value):
        return [[], []]
    arrays = [returned_value]
    if isinstance(returned_value, tuple) and len(returned_value) == 2:
        arrays = returned_value
    elif all(hasattr(returned_value, part) for part in ARRAY_FIELDS):
        arrays = [getattr(returned_value, part) for part in ARRAY_FIELDS]
    # The `columns` of an Arrow table are its values.
    columns = (getattr(one, "column_names", getattr(one, "columns", ())) for one in arrays)
    return [*map(_to_comparable_column_names, columns)]


def _to_comparable_column_names(columns: Sequence[Any]) -> list[str]:
    """Convert a table's column labels to strings, so that column orders can be compared.

    The result is [] if there is nothing to compare: a single column, or only numeric labels such as
    pandas' default 0, 1, 2, ...
    """
    are_named = len(columns) > 1 and any(isinstance(name, str | tuple) for name in columns)
    return [*map(str, columns)] if are_named else []


def _check_matching_columns(train: Sequence[str], test: Sequence[str]) -> None:
    """Raise ValueError if the test set has other columns, or has them in another order."""
    train_digest = digest_column_names(train)
    test_digest = digest_column_names(test)
    difference = (
        f"{_SPLIT_DISPLAY_NAMES[0]} has the columns {format_name_list(train)}, and"
        f" {_SPLIT_DISPLAY_NAMES[1]} has {format_name_list(test)}"
    )
    if differ_only_in_column_order(train_digest, test_digest):
        raise ValueError(f"{difference}; give both the same order, as in test[train.columns]")
    if train and test and train_digest != test_digest:
        refuse_deviation("column_names", f"{difference}; the columns are matched by position")
