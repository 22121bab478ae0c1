"""Find a site's class and column names, and check that its training and test sets agree."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.hf_columns import infer_column_selection, is_hf_dataset
from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.loaders.class_lists import SHARED_CLASSES_ADVICE, list_class_numberings
from fedlocal.data.loaders.custom_contents import ARRAY_FIELDS, is_dataset_or_loader
from fedlocal.data.loaders.names import (
    ClassNumbering,
    check_class_numberings,
    index_class_names,
    is_partial_numbering,
)
from fedlocal.data.loaders.nodes.node_dataset import get_schema
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.data.pixels import IMAGENET
from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.machines.agreement import (
    Schema,
    differ_only_in_column_order,
    digest_column_names,
)
from fedlocal.utils.run_warnings import refuse_deviation

_SPLIT_DISPLAY_NAMES = ("the training set", "the test set")


def infer_schema(data: Dataset) -> Schema:
    """Return a dataset's schema: its class indices, hashed column names and image normalization.

    A deployment compares schemas to check that all sites encode their data in the same way.
    """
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

    A deployment compares these schemas to check that all sites encode their data in the same way.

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

    Args:
        loader_result: The function's return value.
        data: That value as a `Dataset`.
        num_classes: The run's number of classes, if it is known.

    Raises:
        ValueError: Two numberings conflict.
    """
    if names := _list_recorded_class_names(data):
        return [ClassNumbering(_SPLIT_DISPLAY_NAMES[0], index_class_names(names), is_strict=True)]
    numberings = list[ClassNumbering]()
    sets = loader_result if isinstance(loader_result, tuple) else (loader_result,)
    for name, dataset, y in zip(
        _SPLIT_DISPLAY_NAMES, sets, (data.y_train, data.y_test), strict=False
    ):
        declared = list_class_numberings({name: dataset})
        is_used = _is_consistent_with_labels(declared, y, num_classes)
        numberings += [one for one in declared if one.is_strict or is_used]
    check_class_numberings(numberings, SHARED_CLASSES_ADVICE)
    return numberings


def _is_consistent_with_labels(
    numberings: Sequence[ClassNumbering], y: Tensor | None, num_classes: int | None
) -> bool:
    """Return whether a dataset's declared mappings from class name to index fit its labels `y`.

    Every non-negative class label must occur in some mapping, and no mapping may have an index
    beyond the run's `num_classes`.
    """
    numbers = {number for one in numberings for number in one.numbers.values()}
    labels = [] if y is None or y.dim() > 1 or y.is_floating_point() else y.unique().tolist()
    # A model with one logit has two classes.
    is_too_long = num_classes is not None and max(numbers, default=0) >= max(num_classes, 2)
    return not is_too_long and all(label in numbers or label < 0 for label in labels)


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

    Args:
        returned_value: A DataFrame or array, which gives one list; a dataset or an (x, y) pair,
            which gives two (inputs, targets); or an object with `x_train` to `y_test`, which gives
            four. A list is empty if the columns have no names or their order does not matter.
        data: The function's whole result as a `Dataset`.
    """
    if is_hf_dataset(returned_value):
        is_by_name = (
            isinstance(data.x_train, CollatedInputs) or returned_value.format["type"] == "custom"
        )
        return [
            []
            if is_by_name
            else _to_comparable_column_names(
                infer_column_selection(returned_value, data.name).inputs
            ),
            [],
        ]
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
