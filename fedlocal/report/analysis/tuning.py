"""`--best KEY`: report each method at its best hyperparameter value on the validation set."""

from collections.abc import Sequence
from math import isfinite
from typing import NamedTuple

import numpy as np

from fedlocal.report.analysis.budgets import has_ended_far_from_budget
from fedlocal.report.analysis.comparable import HIDDEN_METRICS
from fedlocal.report.analysis.comparison_keys import Settings, get_row_values
from fedlocal.report.analysis.final_metrics import explain_unknown_direction, get_metric_direction
from fedlocal.report.analysis.series import collect_result_display_names, get_last_value
from fedlocal.report.overrides import build_labels_from_settings
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.report.selection.groups import select_finished_groups
from fedlocal.rounds.directions import TRAIN_OBJECTIVE
from fedlocal.utils.escaping import is_number

DEFAULT_SELECTION_METRICS = ("validation_accuracy", "validation_loss")


class TuningResult(NamedTuple):
    """The result of selecting the best hyperparameter values for each method and condition.

    Attributes:
        groups: The selected groups, without the tuned keys in their settings.
        best_values: The values of these keys for each group; several where folds chose differently.
        metric: Metric by which the values were selected.
        notes: Caveats for the report, such as a best value at the edge of the searched range.
    """

    groups: list[Group]
    best_values: list[Settings]
    metric: str
    notes: list[str]

    @property
    def groups_with_best_values(self) -> list[Group]:
        """The groups with the chosen values among their settings."""
        pairs = zip(self.groups, self.best_values, strict=True)
        return [group._replace(settings=group.settings | chosen) for group, chosen in pairs]


def select_best_hyperparameters(
    groups: list[Group], keys: Sequence[str], tuning_metric: str | None = None
) -> TuningResult:
    """Select the hyperparameter values with the best final metric, averaged over seeds.

    The selection is separate for each combination of the other settings. It is also separate for
    each cross-validation fold, whose test examples are validation examples of other folds. Values
    with a diverged run rank last, after those with a run that ended far from its cost budget.

    Args:
        groups: One group of runs for each configuration; unfinished runs are left out.
        keys: The config keys of the hyperparameters to tune.
        tuning_metric: The metric to optimize; by default the validation accuracy, or else the
            validation loss.

    Raises:
        ValueError: A key does not vary, a run lacks the metric, or none is finished.
    """
    notes = ["--best leaves out the unfinished runs"] * (
        len(select_finished_groups(groups)) < len(groups)
    )
    if not (groups := select_finished_groups(groups)):
        raise ValueError("--best chooses among finished runs, and there is none")
    varied = [key for key in groups[0].settings if len({one.settings[key] for one in groups}) > 1]
    if unknown := [key for key in keys if key not in varied]:
        raise ValueError(
            f"--best must be settings that vary ({', '.join(varied)}); got {unknown[0]}"
        )
    tuning_metric = _choose_tuning_metric(groups, tuning_metric)
    others = [key for key in groups[0].settings if key not in keys]
    candidate_sets: dict[tuple[str, ...], list[Group]] = {}
    for group in groups:
        candidate_sets.setdefault(get_row_values(group.settings, others), []).append(group)
    rows = [dict(zip(others, values, strict=True)) for values in candidate_sets]
    tuned = TuningResult([], [], tuning_metric, notes)
    edges = list[str]()
    for label, row, candidates in zip(
        build_labels_from_settings(rows), rows, candidate_sets.values(), strict=True
    ):
        folds = sorted({run.repeat.fold for group in candidates for run in group.runs})
        best = {fold: _select_best_group(candidates, fold, tuning_metric) for fold in folds}
        runs = [run for fold, group in best.items() for run in _select_runs_of_fold(group, fold)]
        tuned.groups.append(Group(label, row, (*sorted(runs, key=lambda run: run.repeat),)))
        values = {key: dict.fromkeys(one.settings[key] for one in best.values()) for key in keys}
        tuned.best_values.append(
            {key: " or ".join(best_values) for key, best_values in values.items()}
        )
        edges += [
            f"{label}: {key}={end}"
            for key in keys
            if (end := _find_best_value_at_grid_edge(candidates, key, [*values[key]]))
        ]
    if edges:
        if len(edges) > 3:
            edges[3:] = [f"and {len(edges) - 3} more"]
        tuned.notes.append(
            f"the best value is at the edge of the searched range for {'; '.join(edges)}"
        )
    if is_test_metric(tuning_metric):
        tuned.notes.append(
            f"--by {tuning_metric} selects on test examples, so the test results are optimistically"
            " biased"
        )
    decays = [key for key in keys if key.rpartition(".")[2] in ("l2", "weight_decay")]
    if decays and tuning_metric.endswith(TRAIN_OBJECTIVE):
        tuned.notes.append(
            f"--by {tuning_metric} includes the L2 term, so it favors a small {decays[0]}; select"
            " on a validation set"
        )
    return tuned


def is_test_metric(metric: str) -> bool:
    """Return whether a metric is measured on test examples."""
    return "test_" in metric or "client_" in metric


def _choose_tuning_metric(groups: list[Group], requested_metric: str | None) -> str:
    """Return the metric to tune on: `requested_metric`, or by default a validation metric.

    Raises:
        ValueError: A run lacks the metric, or it is unknown whether larger values are better.
    """
    metrics = collect_result_display_names(groups)
    requested_metric = requested_metric or next(
        (key for key in DEFAULT_SELECTION_METRICS if key in metrics), DEFAULT_SELECTION_METRICS[0]
    )
    lacking = [
        run.label
        for group in groups
        for run in group.runs
        if not run.diverged and not isfinite(_get_tuning_metric_value(run, requested_metric))
    ]
    if lacking and requested_metric.startswith("validation_"):
        raise ValueError(
            f"--by {requested_metric}: run {lacking[0]} has none; dataset.validation_fraction=0.1"
            " gives runs a validation set"
        )
    if lacking or not get_metric_direction(requested_metric, groups):
        usable = ", ".join(key for key in metrics if get_metric_direction(key, groups))
        raise ValueError(
            "--by must be a metric that all runs have and for which higher or lower is better,"
            f" {usable}; got {requested_metric}"
            + f". {explain_unknown_direction(requested_metric)}"
            * (not lacking)
        )
    return requested_metric


def _select_best_group(groups: list[Group], fold: int, metric: str) -> Group:
    """Return the group of runs with the best mean final `metric` in one cross-validation fold.

    The mean covers the seeds that all groups share, or all seeds if they share none. Groups with a
    diverged run rank last, after those with a run that ended far from its cost budget.
    """
    candidates = [(group, runs) for group in groups if (runs := _select_runs_of_fold(group, fold))]
    common_seeds = set.intersection(*({run.seed for run in runs} for _, runs in candidates))

    def rank_runs(runs: list[FinishedRun]) -> tuple[bool, bool, float]:
        """Return the sort key (none diverged, all ended near the budget, signed mean metric)."""
        if any(run.diverged for run in runs):
            return False, False, 0.0
        values = [
            _get_tuning_metric_value(run, metric)
            for run in runs
            if run.seed in common_seeds or not common_seeds
        ]
        is_near_budget = not any(map(has_ended_far_from_budget, runs))
        return True, is_near_budget, get_metric_direction(metric, groups) * float(np.mean(values))

    return max(candidates, key=lambda rival: rank_runs(rival[1]))[0]


def _get_tuning_metric_value(run: FinishedRun, metric: str) -> float:
    """Return a run's final value of the metric by which hyperparameters are tuned.

    This also finds the validation metrics of personalized runs, which reports hide from
    comparisons.
    """
    hidden = run.summary.get(HIDDEN_METRICS, {}).get(metric)
    return get_last_value(run, metric) if hidden is None else hidden


def _select_runs_of_fold(group: Group, fold: int) -> list[FinishedRun]:
    """Return the runs of a group that belong to one cross-validation fold."""
    return [run for run in group.runs if run.repeat.fold == fold]


def _find_best_value_at_grid_edge(groups: list[Group], key: str, best_values: list[str]) -> str:
    """Return a hyperparameter's best value if it is the smallest or largest one tried; else "".

    Args:
        groups: One group of runs for each configuration that was tried.
        key: The hyperparameter's config key. Its values must be numbers, or the result is "".
        best_values: The distinct best values over the cross-validation folds; several give "".
    """
    tried = {group.settings[key] for group in groups}
    if len(tried) < 2 or len(best_values) > 1 or not all(map(is_number, tried)):
        return ""
    return (
        best_values[0] if best_values[0] in (min(tried, key=float), max(tried, key=float)) else ""
    )
