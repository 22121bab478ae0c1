"""Find a table's target column, and decide between classification and regression."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.loaders.names import check_distinct_names, describe_words_among_numbers
from fedlocal.data.tables.columns import (
    BadCell,
    Column,
    column_to_floats,
    column_to_strings,
    encode_categories,
    format_name_list,
)

TARGET_NAMES = ("target", "label", "labels", "class", "y")
TASKS = ("auto", "classes", "numbers")
# An integer target with more distinct values is treated as regression.
MAX_INFERRED_CLASSES = 20


@dataclass(frozen=True)
class Target:
    """The column that a model predicts, with its classes or its regression scaling.

    Attributes:
        name: Name of the column.
        classes: Class names in label order, or None for regression. In binary classification the
            second class is the positive one.
        mean: Offset of a regression target, which is encoded as (value - mean) / scale.
        scale: Divisor of a regression target.
    """

    name: str
    classes: tuple[str, ...] | None = None
    mean: float = 0.0
    scale: float = 1.0

    def encode(self, column: Column) -> NDArray[Any]:
        """Return class indices, int64 [n], or scaled numbers, float64 [n].

        Raises:
            BadCell: A value that is no known class, or missing.
        """
        if self.classes is None:
            return (column_to_floats(column) - self.mean) / self.scale
        codes = encode_categories(column, self.classes)
        if (codes < 0).any():
            raise BadCell(
                column[codes < 0].rename(self.name),
                f"and the classes are {format_name_list(self.classes)}",
            )
        return codes

    def fit_scale(self, column: Column) -> Target:
        """Return a regression target with the mean and std of `column`; classes are unchanged."""
        if self.classes is not None:
            return self
        values = column_to_floats(column)
        # Rounding errors can give a constant column a nonzero standard deviation.
        if (values == values[0]).all():
            return Target(self.name, None, float(values[0]))
        return Target(self.name, None, float(values.mean()), float(values.std()))

    def with_positive(self, positive: object) -> Target:
        """Return a binary target with this class as the positive one; None changes nothing.

        Raises:
            ValueError: The target is not binary, or does not have this class.

        >>> Target("outcome", ("ill", "well")).with_positive("ill").classes
        ('well', 'ill')
        """
        import pandas as pd

        if positive is None:
            return self
        classes = self.classes or ()
        index = encode_categories(pd.Series([positive]), classes)[0] if len(classes) == 2 else -1
        if index < 0:
            content = f"the classes {format_name_list(classes)}" if classes else "numbers"
            raise ValueError(
                f"positive={positive} must be one of two classes; {self.name} has {content}"
            )
        return replace(self, classes=(classes[1 - index], classes[index]))


def list_target_names(columns: Collection[str], names: Collection[str] = TARGET_NAMES) -> list[str]:
    """Return the columns that are named as a target. Beside `x`, `y` may be a coordinate.

    >>> list_target_names(["Label", "a", "y"]), list_target_names(["X", "Y", "area"])
    (['Label', 'y'], [])
    """
    found = [name for name in columns if name.lower() in names]
    lower = [name.lower() for name in columns]
    if "x" in lower and (len(found) > 1 or lower[-1] != "y"):
        return [name for name in found if name.lower() != "y"]
    return found


def find_target_name(columns: Collection[str], names: Collection[str] = TARGET_NAMES) -> str | None:
    """Return the column that is named as the target, if any; raise ValueError for several."""
    found = list_target_names(columns, names)
    if len(found) > 1:
        raise ValueError(f"the target may be {' or '.join(found)}; set dataset.target={found[0]}")
    return found[0] if found else None


def infer_target_encoding(column: Column, task: str) -> Target:
    """Decide between classification and regression, and return the target with any classes.

    Args:
        column: Target values of all examples, without missing values.
        task: "classes", "numbers", or "auto": text, Booleans and few whole numbers that
            repeat are classes.

    Raises:
        ValueError: A column that cannot be predicted, or an unknown task.
    """
    if task not in TASKS:
        raise ValueError(f"task must be one of {', '.join(TASKS)}, got {task!r}")
    name = str(column.name)
    distinct = column.drop_duplicates()
    if len(distinct) < 2:
        raise ValueError(
            f"the target {name} has one value in all examples; target=COLUMN selects another column"
        )
    numeric = task == "auto" and column.dtype.kind in "if"
    if task == "numbers" or (numeric and not _looks_like_class_labels(distinct, len(column))):
        return Target(name)
    if task == "auto" and len(distinct) == len(column) > 2:
        raise ValueError(
            f"each example has a different value in the column {name}: is it the target?"
            " target=COLUMN selects another column, and task=classes treats the values as classes"
        )
    classes = tuple(column_to_strings(distinct.sort_values()))
    check_distinct_names(classes, f"the column {name}")
    if task == "auto" and (problem := describe_words_among_numbers(classes)):
        raise ValueError(
            f"in the column {name}, {problem}; list the marks of a missing value in"
            " dataset.missing, or set dataset.task=classes"
        )
    if numeric and len(classes) > 2 and np.ptp(column_to_floats(distinct)) > 2 * len(classes):
        raise ValueError(
            f"the target {name} has whole numbers with gaps, {format_name_list(classes)}; set"
            " dataset.task=classes or dataset.task=numbers"
        )
    return Target(name, classes)


def _looks_like_class_labels(distinct_values: Column, num_rows: int) -> bool:
    """Return whether a numeric target's distinct values are few integers, and so class labels."""
    values = column_to_floats(distinct_values)
    few = len(values) <= max(2, min(MAX_INFERRED_CLASSES, num_rows // 2))
    return few and bool((values == values.round()).all())
