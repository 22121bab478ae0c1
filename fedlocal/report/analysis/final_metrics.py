"""The values in result tables: a group's final metric, or its cost to reach a target."""

from collections.abc import Callable, Sequence
from math import isnan, nan
from typing import NamedTuple

import numpy as np

from fedlocal.report.analysis.budgets import has_cost_budget, has_ended_far_from_budget
from fedlocal.report.analysis.by_client import compute_prediction_metric, list_prediction_metrics
from fedlocal.report.analysis.caveats import Caveat, list_caveats
from fedlocal.report.analysis.comparable import (
    are_tested_on_held_out_clients,
    choose_accuracy_metric,
)
from fedlocal.report.analysis.file_units import is_main_error
from fedlocal.report.analysis.series import (
    COSTS,
    REGION_COSTS,
    collect_result_display_names,
    compute_rounded_mean,
    get_last_value,
)
from fedlocal.report.analysis.target import (
    find_first_row_at_target,
    get_target_metric,
    read_cost,
)
from fedlocal.report.analysis.uncertainty import MetricSample
from fedlocal.report.overrides import is_unfinished
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.rounds.directions import DIRECTIONS_KEY, infer_higher_is_better
from fedlocal.utils.checks import did_you_mean

# Columns with the cost of the target, and their keys in `target.COST_READERS`.
TARGET_COST_COLUMNS = {
    "rounds": "rounds",
    "steps": "local_steps",
    "bytes": "bytes",
    "seconds": "seconds",
}
# Papers on fairness report these; the variance is the square of the deviation.
CLIENT_ACCURACY_METRICS = tuple(
    f"client_accuracy_{kind}" for kind in ("mean", "std", "worst10", "best10")
)


class FinalResults(NamedTuple):
    """Source of a result table's columns: final metrics, and the costs of reaching a target.

    Attributes:
        groups: Groups of runs that differ only in seed and fold.
        target: The accuracy, or value of another metric, for which the needed rounds, steps, bytes
            and seconds are reported; None omits these columns.
    """

    groups: list[Group]
    target: float | None = None

    @property
    def metrics(self) -> list[str]:
        """Names of all available metrics and costs."""
        costs = [] if self.target is None else TARGET_COST_COLUMNS
        logged = collect_result_display_names(self.groups)
        from_predictions = list_prediction_metrics(self.groups)
        return [*dict.fromkeys([*logged, *from_predictions, *costs])]

    @property
    def default_metrics(self) -> list[str]:
        """The default columns for model quality: the accuracies, or else a loss and errors."""
        metrics = collect_result_display_names(self.groups)
        is_held_out = are_tested_on_held_out_clients(
            [run for group in self.groups for run in group.runs]
        )
        client_metrics = () if is_held_out else CLIENT_ACCURACY_METRICS
        accuracies = dict.fromkeys([choose_accuracy_metric(self.groups), *client_metrics])
        losses = [key for key in ("train_loss", "local_loss") if key in metrics]
        errors = [key for key in metrics if is_main_error(key)]
        if is_held_out:
            errors = [key for key in errors if key.startswith("test_")]
        return [key for key in accuracies if key in metrics] or [*losses[:1], *errors]

    def is_cost_to_target(self, metric: str) -> bool:
        """Return whether a column is a cost to the target, and not a run metric of that name."""
        return metric in TARGET_COST_COLUMNS and metric not in collect_result_display_names(
            self.groups
        )

    def summarize_metric(self, metric: str) -> list[MetricSample]:
        """Return each group's statistics of a metric.

        Raises:
            ValueError: The runs have no such column.
        """
        if metric not in (metrics := self.metrics):
            raise ValueError(f"--columns must be among {', '.join(metrics)}, got {metric}")
        if self.is_cost_to_target(metric):
            return self.summarize_costs_to_target(TARGET_COST_COLUMNS[metric])
        read_value = (
            get_last_value
            if metric in collect_result_display_names(self.groups)
            else compute_prediction_metric
        )
        return [_summarize_final_metric(one, metric, read_value) for one in self.groups]

    def summarize_costs_to_target(self, key: str) -> list[MetricSample]:
        """Return each group's statistics of a cost to the target."""
        assert self.target is not None
        column = get_target_metric(self.target, self.groups)
        return [summarize_cost(group, column, self.target, key) for group in self.groups]


def summarize_cost(group: Group, metric: str, target: float, key: str) -> MetricSample:
    """Summarize a group's cost to a target; if a run misses it, count those that reach it."""
    rows = [find_first_row_at_target(run, metric, target) for run in group.runs]
    costs = [read_cost(run, row, key) for run, row in zip(group.runs, rows, strict=True)]
    sample = _summarize_values(group, [nan if cost is None else cost for cost in costs])
    reached = sum(row is not None for row in rows)
    measured = any(row.get(metric) is not None for run in group.runs for row in run.history)
    text = f"{reached} of {group.size}" if measured and reached < group.size else ""
    return sample._replace(text=text)


def get_metric_direction(metric: str, groups: Sequence[Group] = ()) -> int:
    """Return 1 if larger values are better, -1 if smaller ones are, and 0 if that is unknown.

    A direction stored in the runs of `groups` takes precedence; otherwise it is inferred from the
    metric's name. None is inferred for a standard deviation over clients, which is smallest if all
    clients are equally bad, or for the measured network traffic, which depends on the runtime and
    on restarts.
    """
    stored = (run.summary.get(DIRECTIONS_KEY, {}) for group in groups for run in group.runs)
    declared = {each.get(metric.removeprefix("best_")) for each in stored} - {None}
    is_count = metric in ("exchanged_bytes", "exchanged_from_round") and not any(
        metric in row for group in groups for run in group.runs for row in run.history
    )
    if not declared and not is_count and not metric.endswith("_std"):
        declared = {infer_higher_is_better(metric)}
    return (True in declared) - (False in declared)


def set_metric_directions(
    runs: list[FinishedRun], maximize: Sequence[str], minimize: Sequence[str]
) -> list[FinishedRun]:
    """Return copies of the runs whose summaries record which metrics to maximize or minimize.

    `maximize` and `minimize` hold the metric names from the command-line options of these names.

    Raises:
        ValueError: No run has such a metric, or both options name it.
    """
    known = {key for run in runs for key in run.summary}
    for metric in (*maximize, *minimize):
        if metric not in known:
            raise ValueError(f"no run has the metric {metric}{did_you_mean(metric, known)}")
        if metric in maximize and metric in minimize:
            raise ValueError(f"--maximize and --minimize both name {metric}; give one of them")
    directions = {
        metric.removeprefix("best_"): metric in maximize for metric in (*maximize, *minimize)
    }
    return [
        run._replace(
            summary=run.summary | {DIRECTIONS_KEY: run.summary.get(DIRECTIONS_KEY, {}) | directions}
        )
        for run in runs
    ]


def explain_unknown_direction(metric: str) -> str:
    """Return a message that asks the user whether a metric is to be maximized or minimized."""
    return (
        f"{metric} is not ranked, since its name does not say whether larger values are better;"
        f" give --maximize {metric} or --minimize {metric}"
    )


def _summarize_final_metric(
    group: Group, metric: str, read_value: Callable[[FinishedRun, str], float]
) -> MetricSample:
    """Return the mean and standard deviation of a metric's final value over a group's runs.

    `read_value(run, metric)` gives the value of one run. The result is excluded from rankings if
    the metric is the cost that the runs' budget limits, or if a run ended far from its budget.
    """
    sample = _summarize_values(group, [read_value(run, metric) for run in group.runs])
    if metric in COSTS | REGION_COSTS:
        # These costs say nothing on how good the chosen value is.
        of_choice = Caveat.GRID_EDGE, Caveat.TUNING_DIVERGED
        sample = sample._replace(caveats=[x for x in sample.caveats if x not in of_choice])
    # The column of a budget shows only how far the last round has passed it.
    if has_cost_budget(group, metric) or any(map(has_ended_far_from_budget, group.runs)):
        return sample._replace(is_rankable=False)
    return sample


def _summarize_values(group: Group, values: Sequence[float]) -> MetricSample:
    """Return the mean and standard deviation of `values`, which has one entry per run of `group`.

    The result is excluded from rankings if a run diverged or the group is unfinished.
    """
    diverged = any(run.diverged for run in group.runs)
    with np.errstate(invalid="ignore"):
        average = compute_rounded_mean(values)
        deviation = float(np.std(values, ddof=1)) if group.size > 1 else 0.0
    return MetricSample(
        average,
        deviation,
        group.size,
        {run.repeat: value for run, value in zip(group.runs, values, strict=True)},
        _compute_test_train_ratio(group.runs),
        text="diverged" if diverged and isnan(average) else "",
        is_rankable=not diverged and not is_unfinished(group.runs[0]),
        caveats=list_caveats(group),
    )


def _compute_test_train_ratio(runs: Sequence[FinishedRun]) -> float:
    """Return the ratio of test to training examples, summed over cross-validation runs.

    The result is 0 if the runs cover fewer than two folds, or are unfinished.
    """
    if len({run.repeat.fold for run in runs}) < 2 or is_unfinished(runs[0]):
        return 0.0
    test = sum(run.summary["cross_validation"]["test"] for run in runs)
    train = sum(run.summary["cross_validation"]["train"] for run in runs)
    return test / train
