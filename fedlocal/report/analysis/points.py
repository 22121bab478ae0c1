"""Read a run at an earlier point of its history, or as the mean of its last evaluations."""

from math import isfinite
from statistics import fmean
from typing import Any, NamedTuple

from fedlocal.report.analysis.metrics import (
    CLIENT_ACCURACY,
    NON_METRIC_COLUMNS,
    Row,
    is_evaluation_metric,
)
from fedlocal.report.analysis.results import (
    TARGET_COSTS,
    get_metric_direction,
    has_stopped_at_target,
)
from fedlocal.report.runs import AVERAGED, CUT, FinishedRun, add_to_summary
from fedlocal.report.selection.groups import Caveat, Group, add_caveat
from fedlocal.report.selection.versions import has_stopped_early
from fedlocal.rounds.goal import COST_BUDGET, TARGET_COST_KEYS, CostBudget
from fedlocal.utils.published import PUBLISHED
from fedlocal.utils.text import is_number

# The column of each axis of `--at`. The bytes are the sum of both directions.
_COLUMNS = {"rounds": "round", "steps": "local_steps", "bytes": "bytes", "seconds": "sim_seconds"}
# Entries of a summary that describe the end of its run, and that no row gives.
_END_ENTRIES = (
    "params_sha256", "training_seconds", "evaluation_seconds", "other_seconds", "exchanged_bytes",
    "exchanged_from_round", "divergence", "diverged", "sites", COST_BUDGET, PUBLISHED,
)  # fmt: skip
# Columns that a run accumulates or is given.
_UNAVERAGED_COLUMNS = (*NON_METRIC_COLUMNS, "epsilon", "lr", "period")


class Point(NamedTuple):
    """A cost at which runs are read: one of the `TARGET_COSTS`, and its value."""

    axis: str
    value: float

    def __str__(self) -> str:
        return f"{self.axis}={self.value:.15g}"

    @property
    def is_length(self) -> bool:
        """True if a command can state the point as the length of its runs."""
        return self.axis in ("rounds", "steps")

    @property
    def budget(self) -> CostBudget:
        """The limit that would end a run at this point."""
        return CostBudget(_COLUMNS[self.axis], self.value)

    def count_rows(self, run: FinishedRun) -> int | None:
        """Count the rows up to the first that reaches the point; None if none does."""
        costs = map(self.budget.read_cost, run.history)
        reached = (at for at, x in enumerate(costs, 1) if x is not None and self.budget.is_spent(x))
        return next(reached, None)


def parse_point(text: str) -> Point:
    """Parse the argument of `--at`; raise ValueError if it is no point.

    >>> str(parse_point("bytes=2e6"))
    'bytes=2000000'
    """
    axis, _, number = text.partition("=")
    if axis not in TARGET_COSTS or not is_number(number) or not 0 < float(number) < float("inf"):
        raise ValueError(
            f"--at must be steps, rounds, bytes or seconds with a positive number, such as steps=60"
            f" or bytes=2e6, got {text!r}"
        )
    if axis != "seconds" and not float(number).is_integer():
        raise ValueError(f"--at {axis} must be a whole number, got {number}")
    return Point(axis, float(number))


def read_run_at(run: FinishedRun, point: Point) -> FinishedRun | None:
    """Return a run as if it had ended with the round that reaches a point.

    A run that diverged or met its goal before the point keeps its result, as a shorter run would.
    The result is None if a run was too short, or did not evaluate that round.
    """
    if (count := point.count_rows(run)) is None:
        return run if run.diverged or has_stopped_early(run) else None
    if count < len(run.history):
        if (summary := _summarize_first_rows(run, count)) is None:
            return None
        run = run._replace(history=run.history[:count], summary=summary)
    if point.is_length or has_stopped_at_target(run):
        return run
    # The point acts as a budget: a run whose last round has passed it by far is not ranked.
    return add_to_summary(run, {COST_BUDGET: point.budget._asdict()})


def _summarize_first_rows(run: FinishedRun, count: int) -> dict[str, Any] | None:
    rows = run.history[:count]
    if not _list_evaluations(run, rows[-1:]):
        return None
    summary = {key: value for key, value in run.summary.items() if key not in _END_ENTRIES}
    for key in rows[-1]:
        summary[key] = next((row[key] for row in reversed(rows) if row[key] is not None), None)
    if (summary.get("rounds_to_target") or 0) > rows[-1]["round"]:
        summary |= dict.fromkeys(TARGET_COST_KEYS)
    if (summary.get("best_round") or 0) > rows[-1]["round"]:
        if (best := _find_best_row(run, rows)) is None:
            return None
        scores = (x for x in best if x.startswith(("test_", "validation_")) or x == CLIENT_ACCURACY)
        summary |= {f"best_{key}": best[key] for key in scores} | {"best_round": best["round"]}
    return summary | {CUT: True}


def _find_best_row(run: FinishedRun, rows: list[Row]) -> Row | None:
    """Return the row that a run would have selected; None if its settings do not say how."""
    group, key = (
        ("checkpoint", "best") if run.get_setting("checkpoint.best") else ("goal", "metric")
    )
    # The settings may have a goal that was added later.
    stored = run.summary.get("config", {}).get(group) or {}
    metric = str(stored.get(key))
    sign = {"max": 1, "min": -1}.get(stored.get("mode", ""))
    sign = sign or get_metric_direction(metric, [Group(run.label, {}, (run,))])
    scored = (row for row in rows if sign and row.get(metric) is not None and isfinite(row[metric]))
    return max(scored, key=lambda row: sign * row[metric], default=None)


def average_last_evaluations(run: FinishedRun, count: int) -> FinishedRun:
    """Return a run whose final metrics are the means of its last `count` evaluations."""
    if run.diverged:
        return run
    # A resume may have changed the scoring.
    scoring = run.summary.get("scoring")
    first = scoring.get("first_round", 1) if isinstance(scoring, dict) else 1
    rows = _list_evaluations(run, run.history[first - 1 :] or run.history)[-count:]
    means = {
        key: None if None in (values := [row[key] for row in rows] or [None]) else fmean(values)
        for key in run.history[-1]
        if key not in _UNAVERAGED_COLUMNS
    }
    run = add_to_summary(run, means | {"best_round": None, AVERAGED: [*means]})
    return add_caveat(run, Caveat.NO_EVALUATION) if len(rows) < count else run


def _list_evaluations(run: FinishedRun, rows: list[Row]) -> list[Row]:
    """Return the rows that have all scores of a run, except those that only its end has."""
    keys = [key for key in run.history[-1] if is_evaluation_metric(key) or key == "train_loss"]
    keys = [key for key in keys if key != "epsilon"]
    earlier = [key for key in keys if any(row[key] is not None for row in run.history[:-1])]
    last = [key for key in keys if run.history[-1][key] is not None]
    return [row for row in rows if all(row[key] is not None for key in earlier or last)]


def describe_reading(point: Point | None, last: int | None) -> list[str]:
    """Return the caption of a report with `--at` or `--last`."""
    notes = [f"Each run is read at the first round that reaches {point}."] * (point is not None)
    if last is not None:
        until = " up to there" * (point is not None)
        notes.append(
            f"The final metrics of a run are the means of its last {last} evaluations{until}."
        )
    return notes
