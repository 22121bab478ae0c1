"""Find the names of the classes and columns of a machine's data, and compare its own sets."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any

from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.hf_columns import columns_of, is_hugging_face
from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.loaders.class_lists import ONE_LIST, list_numberings
from fedlocal.data.loaders.custom_arrays import PARTS
from fedlocal.data.loaders.custom_clients import is_dataset
from fedlocal.data.loaders.nodes.node_dataset import get_schema
from fedlocal.data.loaders.text.stored_vocabulary import get_vocabulary
from fedlocal.data.loaders.vision.scaling import get_image_scaling
from fedlocal.data.pixels import IMAGENET
from fedlocal.data.tables.columns import listed
from fedlocal.data.tables.machines.class_numbering import (
    Numbering,
    find_conflict,
    is_short,
    number_names,
)
from fedlocal.data.tables.machines.schema import Schema, are_permuted, digest_columns
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_SETS = ("the training set", "the test set")


def describe_schema(data: Dataset) -> Schema:
    """Return the schema of a machine's data."""
    return get_schema(data) or Schema(
        classes=number_names(_list_stored_classes(data)),
        input_columns=digest_columns(list_stored_columns(data)),
        is_standardized=get_image_scaling(data) == IMAGENET,
    )


def describe_function(
    data: Dataset,
    numberings: Sequence[Numbering],
    columns: tuple[Sequence[str], Sequence[str]],
    num_classes: int | None,
) -> Schema:
    """Return the schema of a function, from the results of `find_numberings` and `find_columns`."""
    classes = {name: number for one in numberings for name, number in one.numbers.items()}
    return replace(
        describe_schema(data),
        # The order of a dict may be that in which the classes occur in the rows.
        classes=dict(sorted(classes.items(), key=lambda item: item[::-1])),
        is_short=is_short(classes, num_classes),
        input_columns=digest_columns(columns[0]),
        target_columns=digest_columns(columns[1]),
        is_function=True,
    )


def _list_stored_classes(data: Dataset) -> Sequence[str]:
    """Return the class names that a loader of fedlocal has found."""
    holder = data.preparation.target if data.preparation else get_vocabulary(data)
    return getattr(holder, "classes", None) or ()


def list_stored_columns(data: Dataset) -> list[str]:
    """Return the names of the input columns that a loader of fedlocal has found."""
    return [column.name for column in data.preparation.columns] if data.preparation else []


def find_numberings(made: Any, data: Dataset, num_classes: int | None) -> list[Numbering]:
    """Return the numberings in a function's result; raise ValueError if they conflict."""
    if names := _list_stored_classes(data):
        return [Numbering(_SETS[0], number_names(names), is_strict=True)]
    found = list[Numbering]()
    sets = made if isinstance(made, tuple) else (made,)
    for name, given, y in zip(_SETS, sets, (data.y_train, data.y_test), strict=False):
        stated = list_numberings({name: given})
        is_used = _can_explain_labels(stated, y, num_classes)
        found += [one for one in stated if one.is_strict or is_used]
    found = [one._replace(is_short=is_short(one.numbers, num_classes)) for one in found]
    for one, other in combinations(found, 2):
        if conflict := find_conflict(one, other):
            raise ValueError(f"{conflict}; labels are joined by number, so {ONE_LIST}")
    return found


def _can_explain_labels(
    stated: Sequence[Numbering], y: Tensor | None, num_classes: int | None
) -> bool:
    """Return False if the labels or the class count contradict the stated class numberings."""
    numbers = {number for one in stated for number in one.numbers.values()}
    labels = [] if y is None or y.dim() > 1 or y.is_floating_point() else y.unique().tolist()
    # A model with one logit has two classes.
    is_too_long = num_classes is not None and max(numbers, default=0) >= max(num_classes, 2)
    return not is_too_long and all(label in numbers or label < 0 for label in labels)


def find_columns(made: Any, data: Dataset) -> tuple[list[str], list[str]]:
    """Return the names of the input and target columns in a function's result, if it has any.

    Raises:
        ValueError: The test set has the columns of the training set in another order.
    """
    parts = made if isinstance(made, tuple | list) else (made,)
    names = [one for part in parts for one in _list_columns(part, data)]
    # A function may return no test set.
    names += [[] for _ in range(4 - len(names))]
    x_train, y_train, x_test, y_test = names[:4]
    _compare_columns(x_train, x_test)
    _compare_columns(y_train, y_test)
    return x_train or x_test or list_stored_columns(data), y_train or y_test


def _list_columns(given: Any, data: Dataset) -> list[list[str]]:
    """Return the column names of one array, or of the inputs and targets of whole sets."""
    if is_hugging_face(given):
        is_by_name = isinstance(data.x_train, CollatedInputs) or given.format["type"] == "custom"
        return [[] if is_by_name else _select_names(columns_of(given, data.name).inputs), []]
    if is_dataset(given):
        return [[], []]
    arrays = [given]
    if isinstance(given, tuple) and len(given) == 2:
        arrays = given
    elif all(hasattr(given, part) for part in PARTS):
        arrays = [getattr(given, part) for part in PARTS]
    # The `columns` of an Arrow table are its values.
    found = (getattr(one, "column_names", getattr(one, "columns", ())) for one in arrays)
    return [*map(_select_names, found)]


def _select_names(columns: Sequence[Any]) -> list[str]:
    """Return column names as strings; [] for a single column or for positional labels."""
    are_named = len(columns) > 1 and any(isinstance(name, str | tuple) for name in columns)
    return [*map(str, columns)] if are_named else []


def _compare_columns(train: Sequence[str], test: Sequence[str]) -> None:
    digests = digest_columns(train), digest_columns(test)
    found = f"{_SETS[0]} has the columns {listed(train)}, and {_SETS[1]} has {listed(test)}"
    if are_permuted(*digests):
        raise ValueError(f"{found}; give both the same order, as in test[train.columns]")
    if train and test and digests[0] != digests[1]:
        log.warning("%s; the columns are matched by position", found)
