"""Fit the preprocessing to the training rows: the input columns, their scales and categories."""

from collections.abc import Collection, Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.loaders.names import describe_similar_names
from fedlocal.data.tables.columns import (
    BOOLEAN_VALUES,
    Column,
    Frame,
    column_to_floats,
    column_to_strings,
    filter_column_names_by_dtype,
    format_name_list,
    iterate_numeric_blocks,
)
from fedlocal.data.tables.differences import get_p10_p90_of_sorted, sample_evenly
from fedlocal.data.tables.identifiers import MIN_IDENTIFIER_ROWS
from fedlocal.data.tables.inputs import Category, Number
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# A text column with more distinct values holds names or sentences, not categories.
MAX_CATEGORIES = 100
# A column's preprocessing rule, or the reason why the column is not an input.
RuleOrReason = Number | Category | str


def fit_column_preprocessing(
    frame: Frame, columns: Sequence[str], columns_to_keep: Collection[str] = ()
) -> dict[str, RuleOrReason]:
    """Fit the preprocessing of each column: standardization for numbers, one-hot for categories.

    Args:
        frame: The training examples of all clients.
        columns: Candidate input columns.
        columns_to_keep: Columns that stay inputs even if they are constant or have many different
            texts.

    Returns:
        A dict from column name to the fitted `Number` or `Category`. An unusable column maps to a
        string with the reason instead, such as "empty".

    Raises:
        BadCell: An infinite number.
    """
    fitted: dict[str, RuleOrReason] = {}
    integer_columns = (
        {*filter_column_names_by_dtype(frame, columns, "i")}
        if len(frame) >= MIN_IDENTIFIER_ROWS
        else ()
    )
    for names, values in iterate_numeric_blocks(
        frame, filter_column_names_by_dtype(frame, columns, "if")
    ):
        complete = np.isfinite(values).all(axis=1)
        complete_names = [names[index] for index in np.flatnonzero(complete).tolist()]
        fitted |= _fit_numeric_columns(
            complete_names,
            values if complete.all() else values[complete],
            0,
            integer_columns,
            columns_to_keep,
        )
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
    """Separate the table columns that become model inputs from those that are excluded.

    Args:
        rule_or_reason_by_column: Maps each column to its fitted preprocessing, or to the reason why
            it is unusable.
        target: Name of the target column, for the error message.
        exclusion_reasons: Maps the columns that were excluded earlier to the reasons.

    Returns:
        The preprocessing of each input column, and `exclusion_reasons` extended by the unusable
        columns.

    Raises:
        ValueError: There is no input.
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
    """Fit median imputation and standardization to numeric columns.

    Each yielded pair has a column's name and its statistics as a `Number`. An empty or constant
    column comes with the reason to exclude it, a string, instead.

    Args:
        names: Names of the columns.
        values: Their non-missing values, [columns, m].
        num_missing: Number of missing values in each of these columns.
        integer_columns: Integer columns, which are checked for having no repeated value.
        columns_to_keep: Columns that stay inputs even if they are constant.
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
        yield (
            name,
            "one value"
            if is_constant[k] and not num_missing and name not in columns_to_keep
            else rule,
        )


def _count_distinct(sorted_values: NDArray[np.floating]) -> NDArray[np.integer]:
    """Count the distinct values along the last axis, which must be sorted."""
    return 1 + (sorted_values[..., 1:] != sorted_values[..., :-1]).sum(axis=-1)


def _fit_text_or_bool_encoding(column: Column, always_keep: bool) -> RuleOrReason:
    """Fit the encoding of a text or Boolean column as model inputs.

    With `always_keep`, the column stays an input even if it is constant or has many distinct
    values.

    Returns:
        A one-hot `Category` for text, a 0/1 `Number` for Booleans, or a string with the reason to
        exclude the column.
    """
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
    if (
        len(values) > min(MAX_CATEGORIES, max(MIN_IDENTIFIER_ROWS, len(column) // 2))
        and not always_keep
    ):
        return f"{len(values)} different texts"
    if problem := describe_similar_names(values):
        log.warning("the column %s: %s", name, problem)
    return Category(name, (*values, *([None] if missing else [])))
