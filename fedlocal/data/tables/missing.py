"""Handle codes for missing values, such as -999, and warn about likely undeclared codes."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import (
    Column,
    Frame,
    filter_column_names_by_dtype,
    format_name_list,
    iterate_numeric_blocks,
    match_columns,
    with_columns,
)
from fedlocal.data.tables.differences import sample_evenly
from fedlocal.data.tables.files.cells import parse_cell, parse_text_column
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.systems import quote_argument

# Numbers that forms and programs write for "unknown", "refused" and "not asked".
_LONG_CODES = [n for k in range(3, 10) for n in (10**k - 1, 10**k - 2, 10**k - 3, 10**k // 9 * 8)]
_UNSIGNED_CODES = (
    9,
    99,
    98,
    97,
    88,
    77,
    99.9,
    999.9,
    9999.9,
    99.99,
    999.99,
    777,
    7777,
    *_LONG_CODES,
)
COMMON_CODES = np.array(
    [-1, -7, -8, *_UNSIGNED_CODES, *(-code for code in _UNSIGNED_CODES)], dtype=np.float64
)
# Minimum number of distinct values for detecting outliers by a column's spread.
MIN_DISTINCT_VALUES = 8
# Share of zeros from which a column is a sparse amount, such as a capital loss.
_SPARSE_ZERO_SHARE = 0.8
# A zero is suspect if its distance from the other values exceeds their range divided by this, and
# any other number that is no usual code if the distance exceeds their range times this.
_GAP_FACTOR = 10


def parse_missing_codes(codes: Any) -> tuple[str, ...]:
    """Normalize the user's missing-value codes to `COLUMN:VALUE`, with `*` for all columns.

    >>> parse_missing_codes([-999, "chol: 0"]), parse_missing_codes({"age": [-1, 999]})
    (('*:-999', 'chol:0'), ('age:-1', 'age:999'))
    """
    if isinstance(codes, Mapping):
        return tuple(f"{name}:{value}" for name in codes for value in _as_collection(codes[name]))
    texts = [str(each) if ":" in str(each) else f"*:{each}" for each in _as_collection(codes)]
    return tuple(":".join(part.strip() for part in text.split(":", 1)) for text in texts)


def _as_collection(value: Any) -> Collection[Any]:
    """Wrap a scalar or string in a list; None becomes empty, and a collection is unchanged."""
    if isinstance(value, Collection) and not isinstance(value, str):
        return value
    return () if value is None else [value]


def replace_missing_codes_with_nan(
    sheet: Sheet, codes: Sequence[str], columns: Collection[str], text_columns: Collection[str]
) -> Sheet:
    """Return the table with missing-value codes, such as -999, replaced by NaN.

    Args:
        sheet: The table.
        codes: The codes as `COLUMN:VALUE`, where COLUMN may be `*` for all columns.
        columns: Columns in which the codes apply.
        text_columns: Columns that stay text; other columns become numeric if only numbers remain.
    """
    codes_by_column = dict[str, set[Any]]()
    changed = {}
    units = {**sheet.units}
    for pattern, value in (code.split(":", 1) for code in codes):
        for name in match_columns(columns, pattern):
            codes_by_column.setdefault(name, set()).add(parse_cell(value))
    for name, values in codes_by_column.items():
        column = sheet.frame[name]
        if column.dtype.kind != "b" and (coded := _find_missing_code_mask(column, values)).any():
            changed[name] = column.mask(coded)
            if column.dtype.kind not in "if" and name not in text_columns:
                changed[name], unit = parse_text_column(changed[name], sheet.layout.get("decimal"))
                if unit:
                    units[name] = unit
    frame = with_columns(sheet.frame, changed)
    non_numeric = {
        name: cells
        for name, cells in sheet.non_numeric.items()
        if frame[name].dtype.kind not in "bif"
    }
    return sheet._replace(frame=frame, units=units, non_numeric=non_numeric)


def _find_missing_code_mask(column: Column, missing_codes: Collection[Any]) -> Column:
    """Return a mask of the cells that equal one of the missing-value codes in `missing_codes`."""
    numbers = [value for value in missing_codes if not isinstance(value, str)]
    if column.dtype.kind in "if":
        return column.isin(numbers)
    cells = {cell: str(cell) for cell in column.dropna().unique()}
    # A unit may follow the number.
    numeric_matches = [
        cell for cell, text in cells.items() if parse_cell(text.split(" ")[0]) in numbers
    ]
    return column.isin(
        [
            *numeric_matches,
            *(cell for cell, text in cells.items() if parse_cell(text) in missing_codes),
        ]
    )


def describe_possible_missing_codes(frame: Frame, columns: Collection[str]) -> list[str]:
    """Return a warning about outliers that may be missing-value codes, if there are any."""
    suspects = []
    for names, block in (
        iterate_numeric_blocks(frame, filter_column_names_by_dtype(frame, columns, "if"))
        if len(frame)
        else ()
    ):
        extremes = np.column_stack([np.fmin.reduce(block, axis=1), np.fmax.reduce(block, axis=1)])
        for place in np.flatnonzero(_screen_columns_for_missing_codes(block, extremes)).tolist():
            suspects += [
                (names[place], *each)
                for each in _find_suspected_missing_codes(block[place], extremes[place])
            ]
    if not suspects:
        return []
    cases = format_name_list(
        [f"{name} has {value:.10g} in {count} rows" for name, value, count in suspects]
    )
    name, value, _ = suspects[0]
    setting = quote_argument(f"dataset.missing=[{name}:{value:.10g}]")
    return [
        f"far from all other values: {cases}; if it means a missing value, set"
        f" {setting}, or [{value:.10g}] for all columns"
    ]


def _screen_columns_for_missing_codes(
    column_values: FloatArray, extremes: FloatArray
) -> FloatArray:
    """Return a mask of the columns that may contain a missing-value code such as -999.

    This is a cheap filter before a closer test. It selects a column whose minimum or maximum is a
    commonly used code, or whose extremes repeat and lie far from the other values.

    Args:
        column_values: Values of numeric columns, [columns, n].
        extremes: Minimum and maximum of each column, [columns, 2].
    """
    sample = sample_evenly(column_values)
    low, high = extremes.T[:, :, None]
    inner = np.where((sample > low) & (sample < high), sample, np.nan)
    inner_min = np.fmin.reduce(inner, axis=1)
    inner_max = np.fmax.reduce(inner, axis=1)
    gaps = np.maximum(inner_min - extremes[:, 0], extremes[:, 1] - inner_max)
    repeated = ((sample == low).sum(axis=1) > 1) | ((sample == high).sum(axis=1) > 1)
    return np.isin(extremes, COMMON_CODES).any(axis=1) | (
        repeated & (gaps > (inner_max - inner_min) / 20)
    )


def _find_suspected_missing_codes(
    values: FloatArray, extremes: FloatArray
) -> Iterator[tuple[float, int]]:
    """Yield (value, row count) for each extreme of a column that may be a missing-value code.

    Args:
        values: The column's values, with NaN for empty cells, [n].
        extremes: The column's minimum and maximum, [2].
    """
    suspects = np.union1d(
        extremes, COMMON_CODES[(extremes[0] <= COMMON_CODES) & (extremes[1] >= COMMON_CODES)]
    )
    sample = sample_evenly(values)
    is_rate = extremes[0] >= 0 and extremes[1] <= 1
    for extreme in extremes:
        is_common_code = extreme in COMMON_CODES
        # Codes come in families: -9, -8, -7.
        family = (
            suspects[np.isin(suspects, COMMON_CODES) & (abs(suspects) > 8.5)]
            if is_common_code
            else []
        )
        rest = np.sort(sample[~np.isin(sample, [extreme, *family]) & ~np.isnan(sample)])
        num_distinct = len(np.unique(rest))
        if num_distinct < 2:
            continue
        gap = max(rest[0] - extreme, extreme - rest[-1])
        width = rest[-1] - rest[0]
        iqr = rest[-1 - len(rest) // 4] - rest[len(rest) // 4]
        count = int(np.count_nonzero(values == extreme))
        if is_common_code:
            negative = extreme < 0 <= rest[0] and rest[-1] > 1
            is_outlier = (gap > width or negative) and (count > 1 or abs(extreme) > 100)
        elif count < 2 or num_distinct < MIN_DISTINCT_VALUES or is_rate:
            is_outlier = False
        elif extreme == 0:
            # Zero is no measurement where all others lie together far from it.
            is_sparse = count >= _SPARSE_ZERO_SHARE * np.count_nonzero(~np.isnan(values))
            is_outlier = not is_sparse and gap > max(iqr or width, width / _GAP_FACTOR)
        else:
            is_outlier = gap > _GAP_FACTOR * width
        if is_outlier:
            yield float(extreme), count
