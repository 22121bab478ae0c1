"""Rules that convert a table's columns to model inputs."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.columns import (
    BLOCK_CELLS,
    Column,
    Frame,
    column_to_floats,
    column_to_strings,
    encode_categories,
    filter_column_names_by_dtype,
    with_columns,
)
from fedlocal.data.terms import MISSING, Term
from fedlocal.utils.arrays import FloatArray


@dataclass(frozen=True)
class Number:
    """Preprocessing rule for a numeric or Boolean column: impute, then (value - mean) / scale.

    Attributes:
        name: Name of the column.
        fill: Median of the training examples, in place of missing values.
        mean: Mean, which is subtracted.
        scale: Standard deviation; 1 for Booleans, which stay 0 and 1.
        missing: Number of training examples without a value.
        merged: Whether distinct values of the column become equal when standardized to float32.
        unique: Whether each training example has a different integer, as in a column of
            identifiers.
        usual: 10th and 90th percentiles of the training values, against which the range of new data
            is checked; None if unknown.
    """

    name: str
    fill: float
    mean: float = 0.0
    scale: float = 1.0
    missing: int = 0
    merged: bool = False
    unique: bool = False
    usual: Sequence[float] | None = field(default=None, compare=False)

    @property
    def features(self) -> list[str]:
        """Names of the model input features that this column produces."""
        return [self.name]

    @property
    def terms(self) -> list[Term]:
        """The source column, category and scaling of each feature that this column produces."""
        return [Term(self.name, None, self.mean, self.scale, self.missing)]


@dataclass(frozen=True)
class Range:
    """Preprocessing rule for a numeric column with known bounds, which are scaled to -1 and 1.

    Attributes:
        name: Name of the column.
        low: Lower bound; smaller values are clipped.
        high: Upper bound; larger values are clipped.
        fill: Value that replaces missing values.
    """

    name: str
    low: float
    high: float
    fill: float

    @property
    def features(self) -> list[str]:
        """Names of the model input features that this column produces."""
        return [self.name]

    @property
    def terms(self) -> list[Term]:
        """The source column, category and scaling of each feature that this column produces."""
        return [Term(self.name, None, (self.low + self.high) / 2, (self.high - self.low) / 2)]

    def encode(self, column: Column) -> FloatArray:
        """Impute missing values, clip to the bounds and scale to -1..1, [n, 1]."""
        values = column_to_floats(column)
        clipped = np.clip(np.where(np.isnan(values), self.fill, values), self.low, self.high)
        return ((2 * clipped - self.low - self.high) / (self.high - self.low))[:, None]

    def count_out_of_bounds(self, column: Column) -> int:
        """Count the values beyond the bounds."""
        values = column_to_floats(column)
        return int(((values < self.low) | (values > self.high)).sum())


@dataclass(frozen=True)
class Category:
    """Preprocessing rule for a categorical column: one-hot encoding.

    Attributes:
        name: Name of the column.
        values: Categories of the training examples, in order; a final None means a missing value.
            Any other value is encoded as all zeros.
    """

    name: str
    values: tuple[str | None, ...]

    @property
    def features(self) -> list[str]:
        """Names of the model input features that this column produces."""
        return [
            f"{self.name} missing" if value is None else f"{self.name}={value}"
            for value in self.values
        ]

    @property
    def terms(self) -> list[Term]:
        """The source column, category and scaling of each feature that this column produces."""
        return [Term(self.name, MISSING if one is None else one) for one in self.values]

    @property
    def named_values(self) -> list[str]:
        """The categories, except the one for missing values."""
        return [value for value in self.values if value is not None]

    def find_unknown_values(self, column: Column) -> list[str]:
        """Return the non-missing cells of unknown categories, as sorted text."""
        present = column[~self._find_missing(column)]
        return sorted(column_to_strings(present[encode_categories(present, self.named_values) < 0]))

    def encode(self, column: Column) -> NDArray[np.bool_]:
        """Return the one-hot encoding of a column, [n, values]."""
        codes = encode_categories(column, self.named_values)
        if None in self.values:
            codes[self._find_missing(column)] = len(self.values) - 1
        return codes[:, None] == np.arange(len(self.values))

    def _find_missing(self, column: Column) -> NDArray[np.bool_]:
        """Return a mask of the empty cells, and of `None` unless that word is a category."""
        return (column.isna() | ((column == "None") & ("None" not in self.values))).to_numpy()


# A preprocessing rule, which converts one column to input features.
ColumnRule = Number | Range | Category


def column_rule_from_json(stored: Mapping[str, Any]) -> ColumnRule:
    """Restore a table column's preprocessing, a `Number`, `Range` or `Category`, from JSON."""
    if "values" in stored:
        return Category(stored["name"], tuple(stored["values"]))
    return Range(**stored) if "low" in stored else Number(**stored)


def encode_columns(
    frame: Frame, columns: Sequence[ColumnRule], indicator_columns: Sequence[str]
) -> NDArray[np.float32]:
    """Apply the columns' preprocessing rules to a frame, and return the model inputs, [n, d].

    Missing-value indicators for the columns in `indicator_columns` follow all other features.

    Raises:
        BadCell: Text in place of a number, or an infinite one.
    """
    starts = np.cumsum([0, *(len(column.features) for column in columns)]).tolist()
    x = np.empty((len(frame), starts[-1] + len(indicator_columns)), dtype=np.float32)
    numbers: dict[int, Number] = {}
    for column, start in zip(columns, starts, strict=False):
        if isinstance(column, Number):
            numbers[start] = column
        else:
            x[:, start : start + len(column.features)] = column.encode(frame[column.name])
    if numbers:
        _encode_numeric_columns_into(
            x, frame[[column.name for column in numbers.values()]], numbers
        )
    x[:, starts[-1] :] = frame[[*indicator_columns]].isna()
    return x


def _encode_numeric_columns_into(
    x: NDArray[np.float32], frame: Frame, rules: Mapping[int, Number]
) -> None:
    """Impute and standardize numeric columns, and write them into the feature matrix `x`.

    Args:
        x: The output, [rows, features], which is filled in blocks of rows.
        frame: The numeric columns.
        rules: Maps each column's index in `x` to its fill value, mean and scale, in the order of
            the frame's columns.
    """
    texts = {*frame.columns} - {*filter_column_names_by_dtype(frame, [*frame.columns], "bif")}
    frame = with_columns(frame, {name: column_to_floats(frame[name]) for name in sorted(texts)})
    fill, mean, scale = np.array([(c.fill, c.mean, c.scale) for c in rules.values()]).T
    first = min(rules)
    step = max(BLOCK_CELLS // len(rules), 256)
    is_contiguous = max(rules) - first < len(rules)
    feature_indices = slice(first, first + len(rules)) if is_contiguous else [*rules]
    for start in range(0, len(frame), step):
        values = frame.iloc[start : start + step].to_numpy(np.float64, copy=True, na_value=np.nan)
        if not np.isfinite(values).all():
            for place in np.flatnonzero(np.isinf(values).any(axis=0)):
                # Raises the error for the infinite cell.
                column_to_floats(frame.iloc[:, place])
            np.copyto(values, fill, where=np.isnan(values))
        # Scaled in float64: large numbers with small differences stay apart.
        values -= mean
        values /= scale
        x[start : start + step, feature_indices] = values
