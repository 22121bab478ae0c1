"""Time to accuracy: the cost at which a group of runs first reaches a target.

A target is a test accuracy, or the clients' mean accuracy if some runs have personal parameters.
The runs' own goal may set a target for another metric instead.
"""

from math import ceil, floor, isnan
from typing import Any

import pandas as pd

from fedlocal.report.analysis.budgets import has_ended_far_from_budget
from fedlocal.report.analysis.caveats import CAVEATS, format_caveat_names, list_caveats
from fedlocal.report.analysis.comparable import choose_accuracy_metric
from fedlocal.report.analysis.run_clocks import compute_download_seconds
from fedlocal.report.analysis.series import AXES
from fedlocal.report.overrides import get_run_setting_text
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.report.tabular.tables import compute_column_statistics
from fedlocal.rounds.cost_budget import COST_FIELDS
from fedlocal.rounds.directions import DIRECTIONS_KEY, infer_higher_is_better

Row = dict[str, Any]
COST_READERS = {axis.key: axis.position for axis in AXES} | {
    "bytes": lambda row: row["uplink_bytes"] + row["downlink_bytes"]
}


class MetricTarget(float):
    """A value that runs should reach in a metric other than accuracy, such as a target loss.

    Attributes:
        metric: Name of the metric's column.
        sign: 1 if larger values are better, and -1 if smaller values are.
    """

    metric: str
    sign: int

    @classmethod
    def from_metric(cls, value: float, metric: str, sign: int) -> MetricTarget:
        """Create a target from its value, its metric's name and the metric's direction."""
        target = cls(value)
        target.metric = metric
        target.sign = sign
        return target


def get_target_metric(target: float, groups: list[Group]) -> str:
    """Return the name of the metric in which runs should reach the value `target`.

    A `MetricTarget` names its metric. A plain float refers to the accuracy metric by which the
    groups are compared.
    """
    return target.metric if isinstance(target, MetricTarget) else choose_accuracy_metric(groups)


def choose_target_accuracy(groups: list[Group], group_fraction: float = 0.5) -> float | None:
    """Choose a default target accuracy for time-to-accuracy comparisons.

    It is the highest accuracy that at least the fraction `group_fraction` of the groups reach in
    all their runs, rounded down to a whole percent unless that gives 0. Groups that diverged or
    have no accuracy do not count; the result is None if no group is left.
    """
    accuracy = choose_accuracy_metric(groups)
    best_by_group = (_find_lowest_peak_accuracy(group, accuracy) for group in groups)
    reached = sorted((best for best in best_by_group if best is not None), reverse=True)
    if not reached:
        return None
    best = reached[ceil(len(reached) * group_fraction) - 1]
    return floor(best * 100) / 100 or best


def find_common_metric_target(groups: list[Group]) -> float | None:
    """Return the metric value `goal.target` that all runs were configured to reach.

    The result is a plain float for the accuracy, and a `MetricTarget` for another metric. It is
    None if the runs have no common goal, if the goal is a cost or privacy budget, or if the metric
    or its direction is unknown.
    """
    runs = [run for group in groups for run in group.runs]
    keys = ("metric", "target", "mode")
    goals = {tuple(get_run_setting_text(run, f"goal.{key}") for key in keys) for run in runs}
    if len({goal[:2] for goal in goals}) > 1:
        return None
    metric, target, mode = goals.pop()
    if not target or metric == choose_accuracy_metric(groups):
        return float(target) if target else None
    declared = runs[0].summary.get(DIRECTIONS_KEY, {}).get(metric, infer_higher_is_better(metric))
    # A budget of privacy or of a cost is not a target to reach.
    is_budget = metric in ("epsilon", *COST_FIELDS)
    if goals or is_budget or not all(metric in run.history[0] for run in runs):
        return None
    is_larger = {"max": True, "min": False}.get(mode, declared)
    if is_larger is None:
        return None
    return MetricTarget.from_metric(float(target), metric, 1 if is_larger else -1)


def has_missed_goal(run: FinishedRun) -> bool:
    """Return whether a run ended without meeting its configured stopping criterion.

    Either it ended more than 10 % away from its cost budget, or it was to stop at a target value of
    a metric and diverged or never reached that value.
    """
    if has_ended_far_from_budget(run):
        return True
    target = find_common_metric_target([Group(run.label, {}, (run,))])
    if target is None or get_run_setting_text(run, "goal.stop") != "true":
        return False
    return find_first_row_at_target(run, get_run_setting_text(run, "goal.metric"), target) is None


def has_stopped_at_target(run: FinishedRun) -> bool:
    """Return whether a run ended because it had reached the target of a metric."""
    has_reached_goal = run.summary.get("rounds_to_target") is not None
    is_budget = get_run_setting_text(run, "goal.metric") in COST_FIELDS
    return has_reached_goal and not is_budget and get_run_setting_text(run, "goal.stop") == "true"


def validate_target_accuracy(target: float) -> float:
    """Validate a target accuracy and return it.

    Raises:
        ValueError: It is not in (0, 1].
    """
    if not 0 < target <= 1:
        raise ValueError(f"--target must be a fraction in (0, 1], got {target:g}; 0.9 is 90 %")
    return target


def tabulate_target_costs(groups: list[Group], target: float) -> pd.DataFrame:
    """Return the time-to-accuracy table: what each group of runs needed to reach `target`.

    A row has the group's settings, its number of runs `n`, and how many `reached` the target (None
    if the metric was not measured). It also has the mean and standard deviation of the rounds,
    steps, bytes and seconds up to the first evaluation that meets the target. These are None unless
    all runs reach it.
    """
    metric = get_target_metric(target, groups)
    rows = [_build_cost_to_target_row(group, metric, target) for group in groups]
    downloads = [[*map(compute_download_seconds, group.runs)] for group in groups]
    if any(map(any, downloads)):
        for row, seconds in zip(rows, downloads, strict=True):
            row |= compute_column_statistics({"copies_seconds": seconds})
    return pd.DataFrame(rows, dtype=object)


def _build_cost_to_target_row(group: Group, metric: str, target: float) -> Row:
    """Return a table row with the costs that a group's runs needed to reach `target` in `metric`.

    The row has the group's settings, its number of runs, and how many reached the target. The means
    and standard deviations of rounds, steps, bytes and seconds are None unless all runs reached it.
    """
    rows = [
        (run, row)
        for run in group.runs
        if (row := find_first_row_at_target(run, metric, target)) is not None
    ]
    # Averaging only the seeds that reach the target would favor a method that often misses it.
    counted = rows if len(rows) == group.size else []
    costs = compute_column_statistics(
        {key: [read_cost(run, row, key) for run, row in counted] for key in COST_READERS}
    )
    # The number of rounds may be a setting, too.
    settings = {
        f"given {key}" if key in COST_READERS else key: v for key, v in group.settings.items()
    }
    measured = any(row.get(metric) is not None for run in group.runs for row in run.history)
    reached = len(rows) if measured else None
    if isinstance(target, MetricTarget):
        settings["target metric"] = metric
    counts = {"target": float(target), "n": group.size, "reached": reached}
    return settings | counts | costs | {CAVEATS: format_caveat_names(list_caveats(group))}


def find_first_row_at_target(run: FinishedRun, metric: str, target: float) -> Row | None:
    """Return the metrics row of the first round in which `metric` is at least as good as `target`.

    The result is None if the run never reached the target, or diverged at any time.
    """
    if run.diverged:
        return None
    evaluated = (row for row in run.history if row.get(metric) is not None)
    sign = target.sign if isinstance(target, MetricTarget) else 1
    return next((row for row in evaluated if sign * row[metric] >= sign * target), None)


def read_cost(run: FinishedRun, row: Row | None, key: str) -> float | None:
    """Return a cost of `COST_READERS` up to a row, if any. Seconds include the run's download."""
    cost = None if row is None else COST_READERS[key](row)
    if cost is None or key != "seconds":
        return cost
    return cost + (compute_download_seconds(run) or 0)


def _find_lowest_peak_accuracy(group: Group, metric: str) -> float | None:
    """Return the highest accuracy that all runs of a group reach: the minimum of their peaks.

    `metric` names the accuracy column. The result is None if a run diverged or has no accuracy.
    """
    if any(run.diverged for run in group.runs):
        return None
    values = [[row.get(metric) for row in run.history] for run in group.runs]
    defined = [
        [value for value in run_values if value is not None and not isnan(value)]
        for run_values in values
    ]
    return min(max(run_values) for run_values in defined) if all(defined) else None
