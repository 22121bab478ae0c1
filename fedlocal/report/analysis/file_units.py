"""Errors in the units of a table's file, and the standardized columns that they belong to."""

from collections.abc import Iterable, Mapping
from math import isclose, isfinite
from typing import Any

from fedlocal.rounds.score_columns import FILE_UNITS_SUFFIX, split_score_column


def is_main_error(column: str) -> bool:
    """Return whether a column is the test error, or the clients' mean one, in the file's units."""
    prefix, score, statistic = split_score_column(column)
    is_main = (prefix, statistic) in (("test_", ""), ("client_", "_mean"))
    return is_main and score.endswith(FILE_UNITS_SUFFIX)


def find_standardized_columns(rows: Iterable[Mapping[str, Any]]) -> frozenset[str]:
    """Return the columns that have a counterpart in the file's units in every row that has them."""
    is_paired = dict[str, bool]()
    for row in rows:
        for column in row:
            parts = split_score_column(column)
            if parts.score and parts.statistic != "_n":
                is_paired[column] = is_paired.get(column, True) and _is_standardized(row, column)
    return frozenset(column for column in is_paired if is_paired[column])


def _is_standardized(row: Mapping[str, Any], column: str) -> bool:
    counterpart = split_score_column(column).in_file_units
    if row[column] and row.get(counterpart) and isfinite(row[column]):
        # The `evaluate` of a user's Method may have converted the error itself.
        return not isclose(row[column], row[counterpart], rel_tol=1e-3)
    return counterpart in row
