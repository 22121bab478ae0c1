"""Fit the preprocessing to the training rows: the rules that encode inputs and the target."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.loaders.names import (
    check_distinct_names,
    describe_similar_names,
    describe_words_among_numbers,
)
from fedlocal.data.metadata import MISSING, Term
from fedlocal.data.tables.columns import (
    BLOCK_CELLS,
    BOOLEAN_VALUES,
    BadCell,
    Column,
    Frame,
    column_to_floats,
    column_to_strings,
    encode_categories,
    filter_column_names_by_dtype,
    format_name_list,
    iterate_numeric_blocks,
    with_columns,
)
from fedlocal.data.tables.identifiers import MIN_IDENTIFIER_ROWS
from fedlocal.data.tables.units import get_p10_p90_of_sorted, sample_evenly
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# A text column with more distinct values holds names or sentences, not categories.
MAX_CATEGORIES = 100

TARGET_NAMES = ("target", "label", "labels", "class", "y")
TASKS = ("auto", "classes", "numbers")
# An integer target with more distinct values is treated as regression.
MAX_INFERRED_CLASSES = 20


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
        cells = frame[[column.name for column in numbers.values()]]
        texts = {*cells.columns} - {*filter_column_names_by_dtype(cells, [*cells.columns], "bif")}
        cells = with_columns(cells, {name: column_to_floats(cells[name]) for name in sorted(texts)})
        fill, mean, scale = np.array([(c.fill, c.mean, c.scale) for c in numbers.values()]).T
        first = min(numbers)
        step = max(BLOCK_CELLS // len(numbers), 256)
        is_contiguous = max(numbers) - first < len(numbers)
        feature_indices = slice(first, first + len(numbers)) if is_contiguous else [*numbers]
        for start in range(0, len(cells), step):
            block = slice(start, start + step)
            values = cells.iloc[block].to_numpy(np.float64, copy=True, na_value=np.nan)
            if not np.isfinite(values).all():
                for place in np.flatnonzero(np.isinf(values).any(axis=0)):
                    # Raises the error for the infinite cell.
                    column_to_floats(cells.iloc[:, place])
                np.copyto(values, fill, where=np.isnan(values))
            # Scaled in float64: large numbers with small differences stay apart.
            values -= mean
            values /= scale
            x[block, feature_indices] = values
    x[:, starts[-1] :] = frame[[*indicator_columns]].isna()
    return x


# A column's preprocessing rule, or the reason why the column is not an input.
RuleOrReason = Number | Category | str


def fit_column_preprocessing(
    frame: Frame, columns: Sequence[str], columns_to_keep: Collection[str] = ()
) -> dict[str, RuleOrReason]:
    """Fit each candidate column's rule to the training rows, or give the reason to leave it out.

    Numbers are standardized, and categories are one-hot encoded. `columns_to_keep` stay inputs even
    if they are constant or have many different texts. An infinite number raises `BadCell`.
    """
    fitted: dict[str, RuleOrReason] = {}
    may_have_identifiers = len(frame) >= MIN_IDENTIFIER_ROWS
    integers = {*filter_column_names_by_dtype(frame, columns, "i")} if may_have_identifiers else ()
    numeric_columns = filter_column_names_by_dtype(frame, columns, "if")
    for names, values in iterate_numeric_blocks(frame, numeric_columns):
        complete = np.isfinite(values).all(axis=1)
        complete_names = [names[index] for index in np.flatnonzero(complete).tolist()]
        full = values if complete.all() else values[complete]
        fitted |= _fit_numeric_columns(complete_names, full, 0, integers, columns_to_keep)
        for index in np.flatnonzero(~complete).tolist():
            name = names[index]
            known = values[index][~np.isnan(values[index])]
            if np.isinf(known).any():
                # Raises the error for the infinite cell.
                column_to_floats(frame[name])
            fitted |= _fit_numeric_columns(
                [name], known[None], len(frame) - len(known), (), columns_to_keep
            )
    return {
        name: fitted.get(name) or _fit_text_or_bool_encoding(frame[name], name in columns_to_keep)
        for name in columns
    }


def separate_unusable_columns(
    rule_or_reason_by_column: dict[str, RuleOrReason],
    target: str,
    exclusion_reasons: dict[str, str],
) -> tuple[tuple[Number | Category, ...], dict[str, str]]:
    """Return the rules of the inputs, and `exclusion_reasons` extended by the unusable columns.

    A ValueError is raised if no input is left.
    """
    exclusion_reasons = exclusion_reasons | {
        name: why for name, why in rule_or_reason_by_column.items() if isinstance(why, str)
    }
    inputs = tuple(
        column for column in rule_or_reason_by_column.values() if not isinstance(column, str)
    )
    if not inputs:
        reasons = format_name_list(
            [f"{name} ({reason})" for name, reason in exclusion_reasons.items()]
        )
        raise ValueError(f"no column is left as an input apart from {target}: {reasons}")
    return inputs, exclusion_reasons


def _fit_numeric_columns(
    names: Sequence[str],
    values: FloatArray,
    num_missing: int,
    integer_columns: Collection[str],
    columns_to_keep: Collection[str],
) -> Iterator[tuple[str, RuleOrReason]]:
    """Yield each numeric column's name with its fitted `Number`, or the reason to exclude it.

    `values` holds the non-missing values, [columns, m], and each column lacks `num_missing` more.
    The `integer_columns` are checked for having no repeated value.
    """
    if not values.size:
        yield from ((name, "empty") for name in names)
        return
    # Rounding errors can give a constant column a nonzero standard deviation.
    is_constant = (values == values[:, :1]).all(axis=1)
    mean = np.where(is_constant, values[:, 0], values.mean(axis=1))
    scale = np.where(is_constant, 1.0, values.std(axis=1, mean=mean[:, None]))
    sample = np.sort(sample_evenly(values))
    num_distinct = _count_distinct(sample)
    rounded = ((sample - mean[:, None]) / scale[:, None]).astype(np.float32)
    # Allow 1%, since even random float64 values collide occasionally in float32.
    merged = _count_distinct(rounded) < 0.99 * num_distinct
    statistics = np.column_stack(
        [np.median(values, axis=1), mean, scale, get_p10_p90_of_sorted(sample)]
    ).tolist()
    for k, (name, (fill, center, spread, *typical_range)) in enumerate(
        zip(names, statistics, strict=True)
    ):
        unique = name in integer_columns and num_distinct[k] == sample.shape[1]
        unique = bool(unique and _count_distinct(np.sort(values[k])) == values.shape[1])
        rule = Number(
            name, fill, center, spread, num_missing, bool(merged[k]), unique, typical_range
        )
        is_useless = is_constant[k] and not num_missing and name not in columns_to_keep
        yield name, "one value" if is_useless else rule


def _count_distinct(sorted_values: NDArray[np.floating]) -> NDArray[np.integer]:
    """Count the distinct values along the last axis, which must be sorted."""
    return 1 + (sorted_values[..., 1:] != sorted_values[..., :-1]).sum(axis=-1)


def _fit_text_or_bool_encoding(column: Column, always_keep: bool) -> RuleOrReason:
    """Return a one-hot `Category` for text, a 0/1 `Number` for Booleans, or a reason to exclude."""
    name = str(column.name)
    missing = int(column.isna().sum())
    values = sorted(column_to_strings(column.drop_duplicates().dropna()).unique())
    if not values:
        return "empty"
    if len(values) == 1 and not missing and not always_keep:
        return "one value"
    if column.dtype.kind == "b":
        return Number(name, fill=0.0)
    if {value.lower() for value in values} <= BOOLEAN_VALUES.keys():
        return Number(
            name, fill=float(column_to_floats(column.dropna()).mean() >= 0.5), missing=missing
        )
    if len(values) == len(column) > 2 and not always_keep:
        return "has a different text in each row"
    limit = min(MAX_CATEGORIES, max(MIN_IDENTIFIER_ROWS, len(column) // 2))
    if len(values) > limit and not always_keep:
        return f"{len(values)} different texts"
    if problem := describe_similar_names(values):
        log.warning("the column %s: %s", name, problem)
    return Category(name, (*values, *([None] if missing else [])))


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
    if task == "numbers":
        return Target(name)
    if numeric:
        values = column_to_floats(distinct)
        are_few = len(values) <= max(2, min(MAX_INFERRED_CLASSES, len(column) // 2))
        if not (are_few and (values == values.round()).all()):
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
