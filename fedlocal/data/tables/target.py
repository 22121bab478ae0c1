"""Find a table's target column, and decide between classification and regression."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any

from numpy.typing import NDArray

from fedlocal.data.tables.columns import (
    BadCell,
    Column,
    column_to_floats,
    column_to_strings,
    encode_categories,
    format_name_list,
)

# Names of a target column, in order of preference.
TARGET_NAMES = ("target", "label", "class", "y")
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

    def fit_scale(self, column: Column) -> "Target":
        """Return a regression target with the mean and std of `column`; classes are unchanged."""
        if self.classes is not None:
            return self
        values = column_to_floats(column)
        # Rounding errors can give a constant column a nonzero standard deviation.
        if (values == values[0]).all():
            return Target(self.name, None, float(values[0]))
        return Target(self.name, None, float(values.mean()), float(values.std()))

    def with_positive(self, positive: object) -> "Target":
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


def guess_target_column(columns: Sequence[str]) -> str:
    """Guess the target column: one named target, label, class or y, or else the last column.

    If there is a column `x`, then `y` is a coordinate and not the target.

    >>> guess_target_column(["label", "a", "b"]), guess_target_column(["X", "Y", "area"])
    ('label', 'area')
    """
    lower = [name.lower() for name in columns]
    for name in TARGET_NAMES:
        if lower.count(name) == 1 and not (name == "y" and "x" in lower):
            return columns[lower.index(name)]
    return columns[-1]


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
    check_spelling_variants(name, classes)
    return Target(name, classes)


def _looks_like_class_labels(distinct_values: Column, num_rows: int) -> bool:
    """Return whether a numeric target's distinct values are few integers, and so class labels."""
    values = column_to_floats(distinct_values)
    few = len(values) <= max(2, min(MAX_INFERRED_CLASSES, num_rows // 2))
    return few and bool((values == values.round()).all())


def check_spelling_variants(column: str, categories: Collection[str]) -> None:
    """Raise ValueError if two categories of a column differ only in case or trailing periods."""
    spellings: dict[str, str] = {}
    for text in categories:
        first_spelling = spellings.setdefault(text.lower().rstrip("."), text)
        if first_spelling != text:
            raise ValueError(
                f"the column {column} has {first_spelling} and {text}, which seem to be the same"
                " value; use one spelling"
            )
