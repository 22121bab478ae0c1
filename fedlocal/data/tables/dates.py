"""Convert a column of dates to numbers in chronological order."""

import re
import warnings
from collections.abc import Sequence
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import BadCell, Column, column_to_floats, column_to_strings
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.data.tables.sheets import add_location_to_cell_errors
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.systems import quote_argument

_ISO_DATE_ADVICE = "write dates as 2024-01-31"
# Date formats that pandas does not guess.
_SHORT_DATE_FORMATS = ("%d.%m.%y", "%d/%m/%y", "%m/%d/%y", "%y/%m/%d", "%m/%Y", "%b %Y", "%B %Y")
# Range of plausible years; a date outside it is a placeholder for a missing date.
PLAUSIBLE_YEARS = 1700, 2200


def parse_time_column(sheets: Sequence[Sheet], column_name: str) -> tuple[FloatArray, bool]:
    """Convert the time column `column_name` of several tables to numbers in chronological order.

    Dates, including integers such as 20240131, become seconds since 1970, and each table may have
    its own date format. Other numbers, such as years, stay as they are.

    Returns:
        The time of each row of the concatenated tables, [n], and whether the column holds dates.

    Raises:
        ValueError: A cell that is not a date, an ambiguous order of day and month, or dates mixed
            with other numbers.
    """
    times = []
    file_by_is_date = dict[bool, str]()
    for sheet in sheets:
        column = sheet.frame[column_name]
        values = np.full(len(column), np.nan)
        if len(cells := column.dropna()):
            with add_location_to_cell_errors([sheet]):
                dates = _to_strings_if_dates(cells)
                values[cells.index] = (
                    column_to_floats(cells) if dates is None else _parse_timestamps(dates)
                )
            file_by_is_date[dates is not None] = str(sheet.path)
        times.append(values)
    if len(file_by_is_date) > 1:
        raise ValueError(
            f"{column_name} has numbers in {file_by_is_date[False]}, and dates in"
            f" {file_by_is_date[True]}; {_ISO_DATE_ADVICE}"
        )
    return np.concatenate(times), True in file_by_is_date


def _to_strings_if_dates(cells: Column) -> Column | None:
    """Return a time column's cells as strings if they need to be parsed as dates.

    This applies to text, and to integers such as 20240131. The result is None for other numbers,
    such as years, which can be compared as they are.

    Raises:
        BadCell: The numbers look like dates that end in the year, such as 31012024.
    """
    if cells.dtype.kind not in "bif":
        return cells
    texts = column_to_strings(cells.drop_duplicates())
    if texts.str.fullmatch(r"(19|20)\d\d(0[1-9]|1[0-2])([0-2]\d|3[01])").all():
        return column_to_strings(cells)
    if texts.str.fullmatch(r"\d{3,4}(19|20)\d\d|\d\d?\.(19|20)\d?\d?").all():
        raise BadCell(cells, f"which looks like a date that ends in the year; {_ISO_DATE_ADVICE}")
    return None


def _parse_timestamps(cells: Column) -> FloatArray:
    """Parse date strings that share one format into seconds since 1970.

    >>> import pandas as pd
    >>> _parse_timestamps(pd.Series(["02/01/1970", "13/01/1970"])) / 86400
    array([ 1., 12.])
    """
    import pandas as pd

    distinct = cells.drop_duplicates()
    attempts: list[Any] = [
        pd.to_datetime(distinct, format=date_format, errors="coerce", utc=True)
        for date_format in _guess_date_formats(distinct.head(20).tolist())
    ]
    times = max(attempts, key=lambda each: each.count())
    setting = quote_argument(f"dataset.missing=[{cells.name}:VALUE]")
    advice = f"if it means a missing value, set {setting}"
    if (is_invalid := ~times.dt.year.between(*PLAUSIBLE_YEARS)).any():
        raise BadCell(
            distinct[is_invalid],
            f"which is not a date; {advice if times.count() else _ISO_DATE_ADVICE}",
        )
    for other in [each for each in attempts if not each.hasnans and (each != times).any()]:
        raise BadCell(
            distinct[times != other],
            f"in which the order of day and month is ambiguous; {_ISO_DATE_ADVICE}",
        )
    seconds = times.dt.tz_localize(None).to_numpy("datetime64[ms]").astype(np.int64) / 1000
    return seconds[pd.factorize(cells)[0]]


def _guess_date_formats(cells: list[str]) -> list[str]:
    """Return candidate `format` arguments of `pandas.to_datetime` for a sample of date strings."""
    from pandas.tseries.api import guess_datetime_format

    if re.match(r"\d{4}(-|\d{4}$)", cells[0]):
        return ["ISO8601"]
    # Dotted dates are day-first, and a leading year is followed by the month.
    day_first_options = (
        [True] if re.match(r"\d\d?\.", cells[0]) else [False, not re.match(r"\d{4}", cells[0])]
    )
    with warnings.catch_warnings(action="ignore"):
        formats = {
            guess_datetime_format(cell, dayfirst=day) for cell in cells for day in day_first_options
        }
    return [*sorted(filter(None, formats)), *_SHORT_DATE_FORMATS]


def parse_test_start_time(test_from: str | float, column_has_dates: bool) -> float:
    """Convert `test_from`, the time at which a table's test set begins, to a number.

    `column_has_dates` says whether the table's time column holds dates. If so, `test_from` is an
    ISO date, and becomes seconds since 1970. Otherwise it is a plain number.

    Raises:
        ValueError: A date for a column of numbers, or another value for a column of dates.
    """
    import pandas as pd

    try:
        if not column_has_dates:
            return float(test_from)
        return pd.to_datetime(str(test_from), format="ISO8601", utc=True).timestamp()
    except ValueError:
        fix = _ISO_DATE_ADVICE if column_has_dates else "the column has numbers"
        raise ValueError(
            f"test_from={test_from} cannot be compared with the column; {fix}"
        ) from None
