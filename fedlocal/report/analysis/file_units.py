"""Errors in the units of a table's file, and the standardized columns that they belong to."""

from collections.abc import Iterable, Mapping
from math import isclose, isfinite
from typing import Any

from fedlocal.report.runs import FinishedRun
from fedlocal.rounds.score_columns import FILE_UNITS_SUFFIX, split_score_column
from fedlocal.utils.checksums import verify_checksum
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.reading import read_json
from fedlocal.utils.run_layout import PREPARATION

# The power of the target's scale in each built-in error, by `_target_`.
_POWERS = {
    "fedlocal.MeanAbsoluteError": 1,
    "fedlocal.MeanSquaredError": 2,
}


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


def fill_errors_in_file_units(run: FinishedRun) -> FinishedRun:
    """Return a run with its errors in the file's units, also in rounds of 0.8 and earlier."""
    powers = _find_error_powers(run)
    if not powers or (scale := _read_target_scale(run)) == 1:
        return run
    factors = {name: scale**power for name, power in powers.items()}
    factors = {name: one for name, one in factors.items() if _is_convertible(run, name, one)}

    def fill(row: dict[str, Any]) -> dict[str, Any]:
        filled = dict(row)
        for column, value in row.items():
            parts = split_score_column(column)
            if parts.score in factors and row.get(parts.in_file_units) is None:
                factor = 1 if parts.statistic == "_n" else factors[parts.score]
                filled[parts.in_file_units] = None if value is None else value * factor
        return filled

    return run._replace(history=[*map(fill, run.history)], summary=fill(run.summary))


def _find_error_powers(run: FinishedRun) -> dict[str, int]:
    """Return the power of the scale for each score of a run that names a built-in error."""
    settings = flatten(run.summary.get("config", {}))
    scores = {split_score_column(column).score for row in run.history[-1:] for column in row}
    powers = {}
    for name in scores:
        power = _POWERS.get(str(settings.get(f"metrics.{name}._target_")))
        is_taken = f"metrics.{name}{FILE_UNITS_SUFFIX}._target_" in settings
        if power and not is_taken:
            powers[name] = power
    return powers


def _is_convertible(run: FinishedRun, score: str, factor: float) -> bool:
    """Return whether `factor` surely converts a run's score to the file's units.

    The `evaluate` of a user's Method may return another number under a metric's name, so the
    rounds that have both values must confirm the factor.
    """
    method = flatten(run.summary["config"]).get("strategy._target_")
    if str(method).startswith(("strategies.", "fedlocal.")):
        return True
    columns = (f"test_{score}", f"validation_{score}", f"client_{score}_mean")
    pairs = [
        (row.get(column), row.get(split_score_column(column).in_file_units))
        for row in run.history
        for column in columns
    ]
    matches = [isclose(old * factor, new) for old, new in pairs if old and new and isfinite(new)]
    return bool(matches) and all(matches)


def _read_target_scale(run: FinishedRun) -> float:
    """Return the divisor of a run's target; 1 without an intact record of its preprocessing."""
    try:
        verify_checksum(run.folder / PREPARATION)
        return float(read_json(run.folder / PREPARATION)["target"]["scale"])
    except (OSError, ValueError, KeyError, TypeError):
        return 1.0
