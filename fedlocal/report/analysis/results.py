"""The values in result tables: a group's final metric, or its result for a target or a budget."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from math import ceil, floor, isnan, nan
from typing import NamedTuple

import numpy as np

from fedlocal.report.analysis.clocks import compute_download_seconds
from fedlocal.report.analysis.metrics import (
    AXES,
    BYTE_COSTS,
    NON_METRIC_COLUMNS,
    Row,
    are_tested_on_held_out_clients,
    choose_accuracy_metric,
    get_last_value,
    is_main_error,
    list_final_values,
)
from fedlocal.report.analysis.predictions import (
    SCORES,
    compute_prediction_metric,
    list_prediction_metrics,
)
from fedlocal.report.analysis.uncertainty import MetricSample
from fedlocal.report.runs import FinishedRun, add_to_summary, list_logged_values, read_cost_budget
from fedlocal.report.selection.groups import Caveat, Group, list_runs
from fedlocal.rounds.evaluations.columns import DIRECTIONS_KEY, infer_higher_is_better
from fedlocal.rounds.goal import COST_FIELDS
from fedlocal.utils.checks import did_you_mean

# Papers on fairness report these; the variance is the square of the deviation.
CLIENT_ACCURACY_METRICS = [f"client_accuracy_{x}" for x in ("mean", "std", "worst10", "best10")]

# The costs of a target by their names in `--columns`, with their names in target.csv.
TARGET_COSTS = {"rounds": "rounds", "steps": "local_steps", "bytes": "bytes", "seconds": "seconds"}
# Largest relative distance from its budget at which a run's final metrics are ranked.
BUDGET_TOLERANCE = 0.1


class Target(NamedTuple):
    """A value that runs should reach.

    Attributes:
        metric: The column of the metric.
        value: The value.
        sign: 1 if larger values are better, and -1 if smaller ones are.
    """

    metric: str
    value: float
    sign: int = 1

    def find_row(self, run: FinishedRun) -> Row | None:
        """Return a run's first row at the target; None if it missed it, or diverged at any time."""
        rows = (row for row in run.history if row.get(self.metric) is not None)
        reached = (row for row in rows if self.sign * row[self.metric] >= self.sign * self.value)
        return None if run.diverged else next(reached, None)

    def count_hits(self, group: Group) -> int | None:
        """Count the runs that reach the target; None if none has measured its metric."""
        if not any(list_logged_values(run, self.metric) for run in group.runs):
            return None
        return sum(self.find_row(run) is not None for run in group.runs)

    def list_costs(self, runs: Sequence[FinishedRun], cost: str) -> list[float | None]:
        """Return one of the `TARGET_COSTS` for each run; None where it missed the target."""
        return [read_cost(run, self.find_row(run), cost) for run in runs]


class Measure(NamedTuple):
    """The quantity in a column: a final value, or with a target one of the `TARGET_COSTS`."""

    name: str
    target: Target | None = None


@dataclass(frozen=True)
class Results:
    """The groups of a table, with the measures that they offer."""

    groups: list[Group]

    @cached_property
    def final_values(self) -> list[str]:
        """The names of the metrics and costs that the runs have stored."""
        return list_final_values(self.groups)

    @cached_property
    def prediction_metrics(self) -> list[str]:
        """The names of the further metrics that the stored predictions give."""
        return [key for key in list_prediction_metrics(self.groups) if key not in self.final_values]

    @property
    def default_metrics(self) -> list[str]:
        """The default columns for model quality: the accuracies, or else a loss and errors."""
        is_held_out = are_tested_on_held_out_clients(list_runs(self.groups))
        of_clients = [] if is_held_out else CLIENT_ACCURACY_METRICS
        accuracies = [choose_accuracy_metric(self.groups), *of_clients]
        losses = [key for key in ("train_loss", "local_loss") if key in self.final_values]
        errors = [key for key in self.final_values if is_main_error(key)]
        errors = [key for key in errors if key.startswith("test_") or not is_held_out]
        found = [key for key in dict.fromkeys(accuracies) if key in self.final_values]
        return found or [*losses[:1], *errors]

    def list_measures(self, target: Target | None) -> dict[str, Measure]:
        """Return all measures by their names. A logged metric hides a cost of the same name."""
        finals = {name: Measure(name) for name in (*self.final_values, *self.prediction_metrics)}
        costs = [name for name in TARGET_COSTS if target and name not in finals]
        return finals | {name: Measure(name, target) for name in costs}

    def summarize(self, measure: Measure) -> list[MetricSample]:
        """Return each group's statistics of a measure."""
        name, target = measure
        if target is not None:
            return [summarize_cost(group, target, name) for group in self.groups]
        is_predicted = name in SCORES and name in self.prediction_metrics
        read = compute_prediction_metric if is_predicted else get_last_value
        samples = list[MetricSample]()
        for group in self.groups:
            sample = summarize_values(group, [read(run, name) for run in group.runs])
            if name in NON_METRIC_COLUMNS:
                # These costs say nothing on how good the chosen value is.
                of_choice = {Caveat.GRID_EDGE, Caveat.TUNING_DIVERGED}
                sample = sample._replace(caveats=sample.caveats - of_choice)
            if name in BYTE_COSTS:
                sample = _mark_uncounted_copies(group, sample)
            budget = read_cost_budget(group.runs[0])
            # The column of a budget shows only how far the last round has passed it.
            is_budget = budget and budget.column == name
            if is_budget or any(map(has_ended_far_from_budget, group.runs)):
                sample = sample._replace(is_rankable=False)
            samples.append(sample)
        return samples


def summarize_cost(group: Group, target: Target, cost: str) -> MetricSample:
    """Summarize a group's cost to a target; if a run misses it, count those that reach it.

    Averaging only the runs that reach the target would favor a method that often misses it.
    """
    costs = [nan if one is None else one for one in target.list_costs(group.runs, cost)]
    hits = target.count_hits(group)
    text = "" if hits in (None, group.size) else f"{hits} of {group.size}"
    sample = summarize_values(group, costs)._replace(text=text)
    return _mark_uncounted_copies(group, sample) if cost == "bytes" else sample


def _mark_uncounted_copies(group: Group, sample: MetricSample) -> MetricSample:
    """Mark a sample of bytes if the clients also hold copies of examples, which no round sends."""
    if any(run.summary.get("redundant_examples") for run in group.runs):
        return sample._replace(caveats=sample.caveats | {Caveat.UNCOUNTED_COPIES})
    return sample


def summarize_values(group: Group, values: Sequence[float]) -> MetricSample:
    """Return the statistics of a value for each run of a group."""
    with np.errstate(invalid="ignore"):
        # Rounding hides the effect of the order of summation, so that equal means tie.
        mean = float(f"{np.mean(values):.15g}")
        deviation = float(np.std(values, ddof=1)) if group.size > 1 else 0.0
    test_train_ratio = 0.0
    if len({run.repeat.fold for run in group.runs}) > 1 and group.is_finished:
        folds = [run.summary["cross_validation"] for run in group.runs]
        test_train_ratio = sum(one["test"] for one in folds) / sum(one["train"] for one in folds)
    return MetricSample(
        mean,
        deviation,
        group.size,
        {run.repeat: value for run, value in zip(group.runs, values, strict=True)},
        test_train_ratio,
        text="diverged" if group.diverged and isnan(mean) else "",
        is_rankable=group.is_finished and not group.diverged,
        caveats=group.collect_caveats(),
    )


def get_metric_direction(metric: str, groups: Sequence[Group] = ()) -> int:
    """Return 1 if larger values are better, -1 if smaller ones are, and 0 if that is unknown.

    A direction stored in the runs of `groups` takes precedence over the metric's name. None is
    inferred for a standard deviation over clients, which is smallest if all clients are equally
    bad, or for the measured network traffic, which depends on the runtime and on restarts.
    """
    runs = list_runs(groups)
    stored = (run.summary.get(DIRECTIONS_KEY, {}) for run in runs)
    declared = {each.get(metric.removeprefix("best_")) for each in stored} - {None}
    is_count = metric in ("exchanged_bytes", "exchanged_from_round") and not any(
        metric in row for run in runs for row in run.history
    )
    if not declared and not is_count and not metric.endswith("_std"):
        declared = {infer_higher_is_better(metric)}
    return (True in declared) - (False in declared)


def set_metric_directions(
    runs: list[FinishedRun], maximize: Sequence[str], minimize: Sequence[str]
) -> list[FinishedRun]:
    """Return the runs with the directions of `--maximize` and `--minimize` in their summaries.

    Raises:
        ValueError: No run has such a metric, or both options name it.
    """
    known = {key for run in runs for key in run.summary}
    for metric in (*maximize, *minimize):
        if metric not in known:
            raise ValueError(f"no run has the metric {metric}{did_you_mean(metric, known)}")
        if metric in maximize and metric in minimize:
            raise ValueError(f"--maximize and --minimize both name {metric}; give one of them")
    given = {metric.removeprefix("best_"): metric in maximize for metric in (*maximize, *minimize)}
    return [
        add_to_summary(run, {DIRECTIONS_KEY: run.summary.get(DIRECTIONS_KEY, {}) | given})
        for run in runs
    ]


def explain_unknown_direction(metric: str) -> str:
    """Return a message that asks the user whether a metric is to be maximized or minimized."""
    return (
        f"{metric} is not ranked, since its name does not say whether larger values are better;"
        f" give --maximize {metric} or --minimize {metric}"
    )


def read_cost(run: FinishedRun, row: Row | None, cost: str) -> float | None:
    """Return one of the `TARGET_COSTS` up to a row, if any. Seconds include the run's download."""
    if row is None:
        return None
    if cost == "bytes":
        return row["uplink_bytes"] + row["downlink_bytes"]
    if cost == "seconds" and row["sim_seconds"] is not None:
        return row["sim_seconds"] + (compute_download_seconds(run) or 0)
    return AXES[TARGET_COSTS[cost]].position(row)


def choose_target_accuracy(groups: Sequence[Group], group_fraction: float = 0.5) -> Target | None:
    """Return the highest accuracy that a fraction of the groups reach in all their runs.

    It is rounded down to a whole percent unless that gives 0. Groups that diverged or have no
    accuracy do not count; the result is None if no group is left.
    """
    metric = choose_accuracy_metric(groups)
    reached = list[float]()
    for group in groups:
        logged = (list_logged_values(run, metric) for run in group.runs)
        values = [[value for value in some if not isnan(value)] for some in logged]
        if all(values) and not group.diverged:
            reached.append(min(map(max, values)))
    if not reached:
        return None
    best = sorted(reached, reverse=True)[ceil(len(reached) * group_fraction) - 1]
    return Target(metric, floor(best * 100) / 100 or best)


def find_common_target(groups: Sequence[Group]) -> Target | None:
    """Return the `goal.target` of all runs.

    The result is None if they have no common one, if it is a budget of privacy or of a cost, or if
    its metric or direction is unknown.
    """
    runs = list_runs(groups)
    keys = ("goal.metric", "goal.target", "goal.mode")
    goals = {tuple(map(run.get_setting, keys)) for run in runs}
    metric, value, mode = min(goals)
    if not value or len({goal[:2] for goal in goals}) > 1:
        return None
    if metric == choose_accuracy_metric(groups):
        return Target(metric, float(value))
    declared = runs[0].summary.get(DIRECTIONS_KEY, {}).get(metric, infer_higher_is_better(metric))
    is_larger = {"max": True, "min": False}.get(mode, declared)
    is_logged = all(metric in row for run in runs for row in run.history[:1])
    if len(goals) > 1 or metric in ("epsilon", *COST_FIELDS) or not is_logged or is_larger is None:
        return None
    return Target(metric, float(value), 1 if is_larger else -1)


def has_missed_goal(run: FinishedRun) -> bool:
    """Return whether a run ended far from its budget, or without the target that was to stop it."""
    target = find_common_target([Group(run.label, {}, (run,))])
    if target is None or run.get_setting("goal.stop") != "true":
        return has_ended_far_from_budget(run)
    return target.find_row(run) is None


def has_stopped_at_target(run: FinishedRun) -> bool:
    """Return whether a run ended because it had reached the target of a metric."""
    has_reached_goal = run.summary.get("rounds_to_target") is not None
    is_budget = run.get_setting("goal.metric") in COST_FIELDS
    return has_reached_goal and not is_budget and run.get_setting("goal.stop") == "true"


def has_ended_far_from_budget(run: FinishedRun) -> bool:
    """Return whether a run that did not diverge spent over 10 % more or less than its budget."""
    spent = _compute_spent_fraction(run)
    return spent is not None and round(abs(spent - 1), 9) > BUDGET_TOLERANCE


def list_budget_notes(runs: list[FinishedRun]) -> list[str]:
    """Return a note for each budget: how much of it the runs spent, and which are not ranked."""
    notes = list[str]()
    for budget in filter(None, dict.fromkeys(map(read_cost_budget, runs))):
        some = [run for run in runs if read_cost_budget(run) == budget]
        if not (spent := [one for one in map(_compute_spent_fraction, some) if one is not None]):
            continue
        percents = dict.fromkeys(f"{100 * fraction:.0f}" for fraction in (min(spent), max(spent)))
        note = f"The runs with a budget of {budget} spent {' to '.join(percents)} % of it."
        if missed := [run.label for run in some if has_ended_far_from_budget(run)]:
            note += f" Final metrics more than {100 * BUDGET_TOLERANCE:g} % from the budget"
            note += f" are not ranked (runs: {', '.join(missed)})."
        notes.append(note)
    return notes


def _compute_spent_fraction(run: FinishedRun) -> float | None:
    if (budget := read_cost_budget(run)) is None or run.diverged:
        return None
    # A report under another clock has removed the seconds.
    cost = budget.read_cost(run.history[-1])
    return None if cost is None else cost / budget.limit
