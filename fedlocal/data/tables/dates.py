"""Dates in a column, as numbers in the order of time."""

import re
import warnings

import numpy as np

from fedlocal.data.tables.columns import BadCell, Column, numbers_of
from fedlocal.utils.arrays import FloatArray

_ISO = "write dates as 2024-01-31"


def times_of(column: Column) -> FloatArray:
    """Return dates as seconds, [n]; numbers, such as years, stay as they are.

    Raises:
        BadCell: No date, or one whose day and month no cell of the column tells apart.

    >>> import pandas as pd
    >>> times_of(pd.Series(["02/01/1970", "13/01/1970"])) / 86400
    array([ 1., 12.])
    """
    import pandas as pd
    from pandas.tseries.api import guess_datetime_format

    if column.dtype.kind in "bif":
        return numbers_of(column)
    some = column.dropna().drop_duplicates().head(20).tolist()
    formats = ["ISO8601"]
    if not re.match(r"\d{4}-", some[0]):
        # Points stand after the day, and a year in front has the month after it.
        days = [True] if re.match(r"\d\d?\.", some[0]) else [False, not re.match(r"\d{4}", some[0])]
        with warnings.catch_warnings(action="ignore"):
            found = {guess_datetime_format(cell, dayfirst=day) for cell in some for day in days}
        formats = sorted(filter(None, found))
    tries = [pd.to_datetime(column, format=each, errors="coerce", utc=True) for each in formats]
    lost = min((each.isna() for each in tries), key=np.sum, default=column.notna()) & column.notna()
    if lost.any():
        raise BadCell(column[lost], f"no date like the others; {_ISO}")
    times, *others = [each for each in tries if each.count() == column.count()]
    for unsure in filter(np.any, ((times != other) & column.notna() for other in others)):
        raise BadCell(column[unsure], f"in which day and month may be either way round; {_ISO}")
    return (times - pd.Timestamp(0, tz="UTC")).dt.total_seconds().to_numpy(np.float64)


def time_given(given: str | float, column: Column) -> float:
    """Return the time of `test_from`, on the scale that `times_of` has for this column.

    Raises:
        ValueError: A date for a column of numbers, or none for one of dates.
    """
    import pandas as pd

    numbers = column.dtype.kind in "bif"
    try:
        if numbers:
            return float(given)
        return pd.to_datetime(str(given), format="ISO8601", utc=True).timestamp()
    except ValueError:
        fix = f"{column.name} has numbers" if numbers else _ISO
        raise ValueError(f"test_from={given} cannot be compared with the column; {fix}") from None
