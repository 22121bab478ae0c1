"""Columns of a table, the way of each to numbers, and what their cells are as numbers and text."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.files.cells import meaning
from fedlocal.utils.arrays import FloatArray

# A frame of pandas and one of its columns. By pandas' annotations a column may be a frame.
Frame = Any
Column = Any
# Names that a line lists.
SHOWN = 8
# Truth values in text, which a column with missing values has.
TRUTH = {"true": 1, "false": 0}


@dataclass(frozen=True)
class Number:
    """Column of numbers, or of truth values: (value - mean) / scale.

    Attributes:
        name: Of the column.
        fill: Median of the training examples, in place of missing values.
        mean: Subtracted.
        scale: Standard deviation; 1 for truth values, which stay 0 and 1.
        missing: Number of training examples without a value.
        merged: Whether float32 cannot tell some of its values apart.
        unique: Whether each training example has another whole number, as names of records do.
    """

    name: str
    fill: float
    mean: float = 0.0
    scale: float = 1.0
    missing: int = 0
    merged: bool = False
    unique: bool = False

    @property
    def features(self) -> list[str]:
        """Names of its inputs."""
        return [self.name]

    def encode(self, column: Column) -> FloatArray:
        """Return its inputs, [n, 1]."""
        values = numbers_of(column)
        filled = np.where(np.isnan(values), self.fill, values)
        return ((filled - self.mean) / self.scale)[:, None]


@dataclass(frozen=True)
class Range:
    """Column of numbers between known bounds, which become -1 and 1.

    Attributes:
        name: Of the column.
        low: Smallest value; smaller ones count as this.
        high: Largest value; larger ones count as this.
        fill: In place of missing values.
    """

    name: str
    low: float
    high: float
    fill: float

    @property
    def features(self) -> list[str]:
        """Names of its inputs."""
        return [self.name]

    def encode(self, column: Column) -> FloatArray:
        """Return its inputs, [n, 1]."""
        values = numbers_of(column)
        kept = np.clip(np.where(np.isnan(values), self.fill, values), self.low, self.high)
        return ((2 * kept - self.low - self.high) / (self.high - self.low))[:, None]

    def outside(self, column: Column) -> int:
        """Count the values beyond the bounds."""
        values = numbers_of(column)
        return int(((values < self.low) | (values > self.high)).sum())


@dataclass(frozen=True)
class Category:
    """Column of text: one input for each value, 1 where it holds.

    Attributes:
        name: Of the column.
        values: Those of the training examples, in order; None, the last, for a missing one. Any
            other value has zeros only.
    """

    name: str
    values: tuple[str | None, ...]

    @property
    def features(self) -> list[str]:
        """Names of its inputs."""
        return [
            f"{self.name} missing" if value is None else f"{self.name}={value}"
            for value in self.values
        ]

    @property
    def known(self) -> list[str]:
        """Its values but the missing one."""
        return [value for value in self.values if value is not None]

    def unknown(self, column: Column) -> list[str]:
        """Return the cells whose value has no input, in the order of these."""
        present = column.dropna()
        return sorted(texts_of(present[codes_of(present, self.known) < 0]))

    def encode(self, column: Column) -> FloatArray:
        """Return its inputs, [n, values]."""
        codes = codes_of(column, self.known)
        if None in self.values:
            codes[column.isna().to_numpy()] = len(self.values) - 1
        return (codes[:, None] == np.arange(len(self.values))).astype(np.float64)


# Rule by which a column becomes inputs.
Kind = Number | Range | Category


def kind_of(stored: Mapping[str, Any]) -> Kind:
    """Return a column as `dataclasses.asdict` has stored it."""
    if "values" in stored:
        return Category(stored["name"], tuple(stored["values"]))
    return Range(**stored) if "low" in stored else Number(**stored)


@dataclass(frozen=True)
class Target:
    """Column that a model predicts: classes by name, or numbers as (value - mean) / scale."""

    name: str
    classes: tuple[str, ...] | None = None
    mean: float = 0.0
    scale: float = 1.0

    def encode(self, column: Column) -> NDArray[Any]:
        """Return class indices, int64 [n], or scaled numbers, float64 [n].

        Raises:
            ValueError: A value that is no known class, or missing.
        """
        if self.classes is None:
            return (numbers_of(column) - self.mean) / self.scale
        codes = codes_of(column, self.classes)
        if (codes < 0).any():
            unknown = texts_of(column[codes < 0]).iloc[0]
            raise ValueError(
                f"the column {self.name} has {unknown!r}, and the classes are"
                f" {listed(self.classes)}"
            )
        return codes


def listed(names: Collection[str]) -> str:
    """Return the names in a line, the first of them if there are many."""
    shown = ", ".join([*names][:SHOWN])
    return shown + (f" and {len(names) - SHOWN} more" if len(names) > SHOWN else "")


def numbers_of(column: Column) -> FloatArray:
    """Return a column as float64, NaN where a value is missing; truth values are 0 and 1.

    Raises:
        ValueError: Text that is no number, or an infinite value.
    """
    import pandas as pd

    if not pd.api.types.is_numeric_dtype(column):
        truth = column.map(lambda cell: TRUTH.get(str(cell).lower(), cell))
        values: Column = pd.to_numeric(truth, errors="coerce")
        lost = values.isna() & column.notna()
        if lost.any():
            raise ValueError(f"the column {column.name} has {column[lost].iloc[0]!r}, no number")
        column = values
    values = column.to_numpy(dtype=np.float64, na_value=np.nan)
    infinite = np.isinf(values)
    if infinite.any():
        row = int(infinite.argmax()) + 1
        raise ValueError(f"the column {column.name} is infinite in example {row}")
    return values


def texts_of(column: Column) -> Column:
    """Return a column as text; a whole number is the same text as integer and as float."""
    import pandas as pd

    if isinstance(column.dtype, pd.StringDtype):
        return column
    if pd.api.types.is_float_dtype(column):
        return column.map(lambda x: str(int(x)) if x == int(x) else repr(x), na_action="ignore")
    return column.map(str, na_action="ignore")


def codes_of(column: Column, values: Sequence[str]) -> NDArray[np.int64]:
    """Return the place of each value among these, -1 where it is none of them or missing.

    1.0 is 1, and TRUE is True, unless both are among them.
    """
    import pandas as pd

    codes, different = pd.factorize(column)
    texts = texts_of(pd.Series(different)).astype(object)
    places = pd.Index(values, dtype=object).get_indexer(texts)
    if (places < 0).any():
        meanings = [*map(meaning, values)]
        alone = {each: k for k, each in enumerate(meanings) if meanings.count(each) == 1}
        others = np.array([alone.get(meaning(text), -1) for text in texts], dtype=np.int64)
        places = np.where(places < 0, others, places)
    # The code of a missing value is -1, the last place.
    return np.append(places, -1)[codes]
