"""Choose hyperparameters for `tune=` and `--best`, and show each method at its chosen values."""

from collections.abc import Mapping, Sequence
from functools import cache
from math import isfinite
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from fedlocal.config.overrides import is_under_any_key
from fedlocal.report.analysis.budgets import has_ended_far_from_budget
from fedlocal.report.analysis.caveats import Caveat
from fedlocal.report.analysis.comparable import HIDDEN_METRICS
from fedlocal.report.analysis.comparison_keys import Settings, get_row_values
from fedlocal.report.analysis.final_metrics import explain_unknown_direction, get_metric_direction
from fedlocal.report.analysis.series import collect_result_display_names, get_last_value
from fedlocal.report.analysis.target import (
    MetricTarget,
    find_common_metric_target,
    find_first_row_at_target,
    get_target_metric,
    has_stopped_at_target,
    read_cost,
)
from fedlocal.report.analysis.unequal import abridge_list
from fedlocal.report.choices import Choice, Criterion, Trial, load_tuning_record
from fedlocal.report.overrides import build_labels_from_settings, get_run_setting_text
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.report.selection.groups import select_finished_groups
from fedlocal.rounds.directions import TRAIN_OBJECTIVE

DEFAULT_SELECTION_METRICS = ("validation_accuracy", "validation_loss")
# Runs at their chosen values, with the choice that led to them.
_Chosen = tuple[Group, Choice]


class TuningResult(NamedTuple):
    """The groups of a report at their chosen values.

    Attributes:
        groups: The groups, without the tuned keys in their settings.
        best_values: The values of these keys for each group; several where folds chose differently.
        choices: The choices of each group: one, or one for each fold.
        has_fresh_seeds: Whether other runs than those of the groups have decided.
        has_other_clock: Whether those runs had another clock than the report.
    """

    groups: list[Group]
    best_values: list[Settings]
    choices: list[list[Choice]]
    has_fresh_seeds: bool
    has_other_clock: bool = False

    @property
    def groups_with_best_values(self) -> list[Group]:
        """The groups with the chosen values among their settings."""
        pairs = zip(self.groups, self.best_values, strict=True)
        return [group._replace(settings=group.settings | chosen) for group, chosen in pairs]

    @property
    def criteria(self) -> list[Criterion]:
        """The distinct criteria of the choices."""
        found = (one.criterion for choices in self.choices for one in choices)
        return [*dict.fromkeys(one for one in found if one)]

    @property
    def notes(self) -> list[str]:
        """Notes on values at the edge of their grid, and on a metric that biases the choice."""
        edges = dict.fromkeys(
            f"{group.label}: {key}={choice.best.values[key]}"
            for group, choices in zip(self.groups, self.choices, strict=True)
            for choice in choices
            for key in choice.edge_keys
        )
        listed = abridge_list([*edges])
        notes = [f"the best value is at the edge of the searched range for {listed}"] * bool(edges)
        decays = [key for key in self.best_values[0] if key.endswith((".l2", ".weight_decay"))]
        for metric in dict.fromkeys(one.metric for one in self.criteria):
            if is_test_metric(metric) and not self.has_fresh_seeds:
                notes.append(
                    f"--by {metric} selects on test examples, so the test results are"
                    " optimistically biased"
                )
            if decays and metric.endswith(TRAIN_OBJECTIVE):
                notes.append(
                    f"--by {metric} includes the L2 term, so it favors a small {decays[0]}; select"
                    " on a validation set"
                )
        return notes


def compare_candidates(candidates: Sequence[Group], metric: str | None = None) -> Choice:
    """Return the results of the candidates of one cell, over the seeds that they have in common.

    Args:
        candidates: The finished runs of each candidate, with the tuned keys as their settings.
        metric: The metric that decides. The default is that of the target at which the runs stop,
            or else the validation accuracy, or else the validation loss.

    Raises:
        ValueError: A run lacks the metric, or it is unknown whether larger values are better.
    """
    criterion = _choose_criterion([*candidates], metric)
    common = set.intersection(*({run.seed for run in one.runs} for one in candidates))

    def summarize(candidate: Group) -> Trial:
        compared = [run for run in candidate.runs if run.seed in common or not common]
        runs = [run for run in compared if not run.diverged]
        if not runs:
            return Trial(candidate.settings, diverged=len(compared))
        return Trial(
            candidate.settings,
            fmean(_read_score(run, criterion) for run in runs),
            _compute_seconds_to_target(runs, criterion),
            len(compared) - len(runs),
            not any(map(has_ended_far_from_budget, runs)),
        )

    return Choice([*map(summarize, candidates)], criterion)


def select_best_hyperparameters(
    groups: list[Group], keys: Sequence[str], metric: str | None = None
) -> TuningResult:
    """Keep the finished groups with the best values of `keys`, for `--best` and `--by`.

    Each combination of the other settings has its own choice. So has each fold, whose test examples
    are validation examples of other folds.

    Raises:
        ValueError: A key does not vary, or the runs cannot decide.
    """
    if not (groups := select_finished_groups(groups)):
        raise ValueError("--best chooses among finished runs, and there is none")
    varied = [key for key in groups[0].settings if len({one.settings[key] for one in groups}) > 1]
    if unknown := [key for key in keys if key not in varied]:
        raise ValueError(
            f"--best must be settings that vary ({', '.join(varied)}); got {unknown[0]}"
        )
    others = [key for key in groups[0].settings if key not in keys]
    cells = dict[tuple[tuple[str, ...], int], list[Group]]()
    for group in groups:
        _check_has_not_stopped_on_test_data(group, keys)
        for fold in sorted({run.repeat.fold for run in group.runs}):
            part = group._replace(runs=tuple(one for one in group.runs if one.repeat.fold == fold))
            cells.setdefault((get_row_values(group.settings, others), fold), []).append(part)
    chosen = list[_Chosen]()
    for parts in cells.values():
        tried = [one._replace(settings={key: one.settings[key] for key in keys}) for one in parts]
        choice = compare_candidates(tried, metric)
        chosen.append((parts[choice.trials.index(choice.best)], choice))
    return _merge_chosen_groups(chosen, keys, has_fresh_seeds=False)


def read_stored_tuning(groups: list[Group]) -> TuningResult | None:
    """Return the groups with their choices, if all are final runs of sweeps with `tune=`."""

    @cache
    def read_record(sweep_folder: Path) -> tuple[Sequence[str], Mapping[str, Choice]]:
        record = load_tuning_record(sweep_folder)
        return (record.list_dependent_keys(), record.index_choices()) if record else ((), {})

    chosen = list[_Chosen]()
    tuned = dict[str, None]()
    for group in groups:
        for run in group.runs:
            keys, choices = read_record(run.folder.parent)
            if run.folder.name not in choices:
                return None
            chosen.append((group._replace(runs=(run,)), choices[run.folder.name]))
            tuned |= dict.fromkeys(keys)
    keys = [key for key in groups[0].settings if is_under_any_key(key, [*tuned])]
    result = _merge_chosen_groups(chosen, keys, has_fresh_seeds=True)
    # Two sweeps may have the same cell and seed.
    is_distinct = all(len({run.repeat for run in one.runs}) == one.size for one in result.groups)
    return result if keys and is_distinct else None


def is_test_metric(metric: str) -> bool:
    """Return whether a metric is measured on test examples."""
    return "test_" in metric or "client_" in metric


def list_choice_caveats(choice: Choice) -> list[Caveat]:
    """Return the caveats that a choice gives to its results."""
    has_diverged = choice.is_decided_by_divergence or choice.best.diverged > 0
    return [Caveat.GRID_EDGE] * bool(choice.edge_keys) + [Caveat.TUNING_DIVERGED] * has_diverged


def _merge_chosen_groups(
    chosen: Sequence[_Chosen], keys: Sequence[str], has_fresh_seeds: bool
) -> TuningResult:
    """Join the runs whose settings differ only in the tuned `keys`."""
    others = [key for key in chosen[0][0].settings if key not in keys]
    cells = dict[tuple[str, ...], list[_Chosen]]()
    for part, choice in chosen:
        cells.setdefault(get_row_values(part.settings, others), []).append((part, choice))
    rows = [dict(zip(others, values, strict=True)) for values in cells]
    result = TuningResult([], [], [], has_fresh_seeds)
    for label, row, cell in zip(
        build_labels_from_settings(rows), rows, cells.values(), strict=True
    ):
        runs = sorted((run for part, _ in cell for run in part.runs), key=lambda run: run.repeat)
        choices = [*{id(choice): choice for _, choice in cell}.values()]
        caveats = (one for choice in choices for one in list_choice_caveats(choice))
        values = {key: dict.fromkeys(part.settings[key] for part, _ in cell) for key in keys}
        result.groups.append(Group(label, row, (*runs,), (*caveats,)))
        result.best_values.append({key: " or ".join(texts) for key, texts in values.items()})
        result.choices.append(choices)
    return result


def _check_has_not_stopped_on_test_data(group: Group, keys: Sequence[str]) -> None:
    for run in filter(has_stopped_at_target, group.runs):
        if is_test_metric(metric := get_run_setting_text(run, "goal.metric") or "test_accuracy"):
            tune = keys[0] if len(keys) == 1 else f"[{','.join(keys)}]"
            raise ValueError(
                f"--best cannot choose, because test examples have decided where run {run.label}"
                f" ended, at its target of {metric}. Add tune={tune} to the sweep's command, which"
                " chooses on validation data"
            )


def _choose_criterion(candidates: list[Group], requested: str | None) -> Criterion:
    runs = [run for one in candidates for run in one.runs]
    stops = all(get_run_setting_text(run, "goal.stop") == "true" for run in runs)
    goal = find_common_metric_target(candidates) if stops else None
    if goal is not None:
        metric = get_target_metric(goal, candidates)
        if metric == requested or (requested is None and not is_test_metric(metric)):
            return Criterion(metric, getattr(goal, "sign", 1), float(goal))
    metrics = collect_result_display_names(candidates)
    hidden = {
        key for run in runs for key, one in run.summary.get(HIDDEN_METRICS, {}).items() if one
    }
    usual = [key for key in DEFAULT_SELECTION_METRICS if key in metrics or key in hidden]
    metric = requested or (usual or DEFAULT_SELECTION_METRICS)[0]
    criterion = Criterion(metric, get_metric_direction(metric, candidates))
    lacking = [run for run in runs if not (run.diverged or isfinite(_read_score(run, criterion)))]
    if lacking and metric.startswith("validation_"):
        raise ValueError(
            f"--by {metric}: run {lacking[0].label} has none; dataset.validation_fraction=0.1 gives"
            " runs a validation set"
        )
    if lacking or not criterion.sign:
        usable = ", ".join(key for key in metrics if get_metric_direction(key, candidates))
        raise ValueError(
            "--by must be a metric that all runs have and for which higher or lower is better,"
            f" {usable}; got {metric}" + f". {explain_unknown_direction(metric)}" * (not lacking)
        )
    return criterion


def _read_score(run: FinishedRun, criterion: Criterion) -> float:
    """Return a run's final metric, or with a target its best one.

    This also finds the validation metrics of personalized runs, which reports hide.
    """
    metric, sign, target = criterion
    scores = [row.get(metric) for row in run.history] if target is not None else []
    if finite := [one for one in scores if one is not None and isfinite(one)]:
        return sign * max(sign * one for one in finite)
    hidden = run.summary.get(HIDDEN_METRICS, {}).get(metric)
    return get_last_value(run, metric) if hidden is None else hidden


def _compute_seconds_to_target(runs: Sequence[FinishedRun], criterion: Criterion) -> float | None:
    metric, sign, value = criterion
    if value is None:
        return None
    target = MetricTarget.from_metric(value, metric, sign)
    costs = (
        read_cost(run, find_first_row_at_target(run, metric, target), "seconds") for run in runs
    )
    seconds = [one for one in costs if one is not None]
    return fmean(seconds) if len(seconds) == len(runs) else None
