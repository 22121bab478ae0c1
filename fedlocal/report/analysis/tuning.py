"""Choose hyperparameters for `tune=` and `--best`, and show each method at its chosen values."""

from collections.abc import Mapping, Sequence
from math import isfinite
from pathlib import Path
from statistics import fmean

from fedlocal.report.analysis.metrics import (
    CLIENT_ACCURACY,
    HIDDEN_METRICS,
    get_last_value,
    list_final_values,
    list_logged_metrics,
)
from fedlocal.report.analysis.results import (
    Target,
    explain_unknown_direction,
    find_common_target,
    get_metric_direction,
    has_ended_far_from_budget,
    has_stopped_at_target,
)
from fedlocal.report.choices import Choice, Criterion, Trial
from fedlocal.report.plan import Cell, Plan
from fedlocal.report.planned import Plans
from fedlocal.report.runs import FinishedRun, list_logged_values, read_run
from fedlocal.report.selection.groups import Caveat, Group, list_runs, list_settings
from fedlocal.report.settings import (
    abridge_list,
    build_labels_from_settings,
    get_row_values,
    group_rows,
)
from fedlocal.rounds.evaluations.columns import TRAIN_OBJECTIVE

DEFAULT_SELECTION_METRICS = ("validation_accuracy", "validation_loss")


def choose_candidate(sweep_folder: Path, plan: Plan, cell: Cell) -> Choice:
    """Return the results of a cell's candidates, whose tuning runs have all finished.

    Raises:
        ValueError: A run is damaged, or lacks the metric that decides.
    """
    runs = {one: read_run(sweep_folder / str(one), str(one)) for one in cell.tuning_runs}
    return compare_tuning_runs(runs, plan, cell)


def compare_tuning_runs(runs: Mapping[int, FinishedRun], plan: Plan, cell: Cell) -> Choice:
    """Return the results of a cell's candidates, from their `runs` by the numbers of the jobs."""
    groups = [
        Group("", one.values, tuple(runs[number] for number in one.tuning_runs))
        for one in cell.candidates
    ]
    # The models of the baseline local_only validate on examples that their clients hold out.
    logged = list_logged_metrics(groups)
    own = next((key for key in (CLIENT_ACCURACY, "client_loss_mean") if key in logged), None)
    if not plan.target:
        return compare_candidates(groups, cell.metric or own)
    accuracy = CLIENT_ACCURACY if own else DEFAULT_SELECTION_METRICS[0]
    metric = (cell.metric if plan.target.get("metric") else None) or accuracy
    sign = {"max": 1, "min": -1}.get(plan.target.get("mode", ""))
    sign = sign or get_metric_direction(metric, groups)
    if metric not in logged:
        raise ValueError(
            f"goal.target is read from {metric} of the tuning runs, which have not measured it;"
            " give another goal.metric"
        )
    if not sign:
        raise ValueError(
            f"goal.metric={metric}: the name does not say whether larger values are better; give"
            " goal.mode=max or goal.mode=min"
        )
    return _summarize_candidates(groups, Criterion(metric, sign, float(plan.target["target"])))


def compare_candidates(candidates: Sequence[Group], metric: str | None = None) -> Choice:
    """Return the results of the candidates of one cell, over the seeds that they have in common.

    Args:
        candidates: The finished runs of each candidate, with the tuned keys as their settings.
        metric: The metric that decides. The default is that of the target at which the runs stop,
            or else the validation accuracy, or else the validation loss.

    Raises:
        ValueError: A run lacks the metric, or it is unknown whether larger values are better.
    """
    return _summarize_candidates(candidates, _choose_criterion(candidates, metric))


def _summarize_candidates(candidates: Sequence[Group], criterion: Criterion) -> Choice:
    common = set.intersection(*({run.seed for run in one.runs} for one in candidates))

    def summarize(candidate: Group) -> Trial:
        compared = [run for run in candidate.runs if run.seed in common or not common]
        if not (runs := [run for run in compared if not run.diverged]):
            return Trial(candidate.settings, diverged=len(compared))
        seconds = list[float]()
        if criterion.target is not None:
            target = Target(criterion.metric, criterion.target, criterion.sign)
            seconds = [one for one in target.list_costs(runs, "seconds") if one is not None]
        return Trial(
            candidate.settings,
            fmean(_read_score(run, criterion) for run in runs),
            fmean(seconds) if len(seconds) == len(runs) else None,
            len(compared) - len(runs),
            not any(map(has_ended_far_from_budget, runs)),
        )

    return Choice([*map(summarize, candidates)], criterion)


def select_best_hyperparameters(
    groups: list[Group], keys: Sequence[str], metric: str | None = None
) -> list[Group]:
    """Keep the finished groups with the best values of `keys`, for `--best` and `--by`.

    Each combination of the other settings has its own choice. So has each fold, whose test examples
    are validation examples of other folds.

    Raises:
        ValueError: A key does not vary, or the runs cannot decide.
    """
    if not (groups := [group for group in groups if group.is_finished]):
        raise ValueError("--best chooses among finished runs, and there is none")
    varied = [key for key in groups[0].settings if len({one.settings[key] for one in groups}) > 1]
    if unknown := [key for key in keys if key not in varied]:
        listed = ", ".join(varied)
        raise ValueError(f"--best must be settings that vary ({listed}); got {unknown[0]}")
    for run in filter(has_stopped_at_target, list_runs(groups)):
        if is_test_metric(goal := run.get_setting("goal.metric") or "test_accuracy"):
            tune = keys[0] if len(keys) == 1 else f"[{','.join(keys)}]"
            raise ValueError(
                f"--best cannot choose, because test examples have decided where run {run.label}"
                f" ended, at its target of {goal}. Add tune={tune} to the sweep's command, which"
                " chooses on validation data"
            )
    others = [key for key in groups[0].settings if key not in keys]
    cells = dict[object, list[Group]]()
    for group in groups:
        for fold in sorted({run.repeat.fold for run in group.runs}):
            part = group._replace(runs=tuple(one for one in group.runs if one.repeat.fold == fold))
            cells.setdefault((get_row_values(group.settings, others), fold), []).append(part)
    chosen = list[Group]()
    for parts in cells.values():
        tried = [one._replace(settings={key: one.settings[key] for key in keys}) for one in parts]
        choice = compare_candidates(tried, metric)
        chosen.append(parts[choice.trials.index(choice.best)]._replace(choices=[choice]))
    return _merge_chosen_groups(chosen, keys)


def read_stored_choices(plans: Plans) -> dict[Path, Choice]:
    """Return the choice of each final run of some sweeps, by its folder."""
    return {
        folder / str(number): cell.choice
        for folder, plan in plans.items()
        for cell in plan.cells
        for number in cell.final_runs
        if cell.choice is not None
    }


def list_tuned_keys(
    runs: Sequence[FinishedRun], plans: Plans, choices: Mapping[Path, Choice]
) -> list[str]:
    """Return the keys of `tune=`, if each run is a final run of a tuned sweep, or kept in one."""
    tuned = {folder: plan for folder, plan in plans.items() if plan.tuned}
    kept = {folder / str(number) for folder, plan in tuned.items() for number in plan.kept}
    others = {run.folder for run in runs} - kept
    if not others or not all(one in choices and one.parent in tuned for one in others):
        return []
    return [*dict.fromkeys(key for plan in tuned.values() for key in plan.tuned)]


def apply_stored_choices(
    groups: list[Group], keys: Sequence[str], choices: Mapping[Path, Choice]
) -> list[Group] | None:
    """Join the final runs of each cell. A run without a choice counts as an only candidate.

    The result is None if a row would have a seed twice, or would pool such a run with other values.
    """
    parts = list[Group]()
    for group in groups:
        only = Choice([Trial({key: group.settings[key] for key in keys})])
        usual = next((choices[run.folder] for run in group.runs if run.folder in choices), only)
        pairs = ((run, choices.get(run.folder, usual)) for run in group.runs)
        parts += [group._replace(runs=(run,), choices=[choice]) for run, choice in pairs]
    merged = _merge_chosen_groups(parts, keys)
    is_distinct = all(len({run.repeat for run in one.runs}) == one.size for one in merged)
    pooled = list_runs([group for group in merged if len(group.choices) > 1])
    return merged if is_distinct and all(run.folder in choices for run in pooled) else None


def is_test_metric(metric: str) -> bool:
    """Return whether a metric is measured on test examples."""
    return "test_" in metric or "client_" in metric


def collect_choice_caveats(choice: Choice) -> frozenset[Caveat]:
    """Return the caveats that a choice gives to its results."""
    has_diverged = choice.is_decided_by_divergence or choice.best.diverged > 0
    at_edge = [Caveat.GRID_EDGE] * bool(choice.edge_keys)
    return frozenset(at_edge + [Caveat.TUNING_DIVERGED] * has_diverged)


def list_criteria(groups: Sequence[Group]) -> list[Criterion]:
    """Return the distinct criteria of the groups' choices."""
    return [*dict.fromkeys(x.criterion for one in groups for x in one.choices if x.criterion)]


def list_tuning_notes(
    groups: Sequence[Group], keys: Sequence[str], has_tuning_runs: bool
) -> list[str]:
    """Return notes on values at the edge of their grid, and on a metric that biases the choice."""
    edges = dict.fromkeys(
        f"{group.label}: {key}={choice.best.values[key]}"
        for group in groups
        for choice in group.choices
        for key in choice.edge_keys
    )
    listed = abridge_list([*edges])
    notes = [f"the best value is at the edge of the searched range for {listed}"] * bool(edges)
    decays = [key for key in keys if key.endswith((".l2", ".weight_decay"))]
    for metric in dict.fromkeys(one.metric for one in list_criteria(groups)):
        if is_test_metric(metric) and not has_tuning_runs:
            notes.append(
                f"--by {metric} selects on test examples, so the test results are optimistically"
                " biased"
            )
        if decays and metric.endswith(TRAIN_OBJECTIVE):
            notes.append(
                f"--by {metric} includes the L2 term, so it favors a small {decays[0]}; select on a"
                " validation set"
            )
    return notes


def _merge_chosen_groups(parts: Sequence[Group], keys: Sequence[str]) -> list[Group]:
    """Join the parts whose settings differ only in the tuned `keys`; "or" joins their values."""
    others = [key for key in parts[0].settings if key not in keys]
    cells = group_rows(list_settings(parts), others)
    rows = [dict(zip(others, values, strict=True)) for values in cells]
    merged = list[Group]()
    for label, row, cell in zip(
        build_labels_from_settings(rows), rows, cells.values(), strict=True
    ):
        some = [parts[at] for at in cell]
        runs = tuple(sorted(list_runs(some), key=lambda run: run.repeat))
        all_settings = {
            key: " or ".join(dict.fromkeys(part.all_settings[key] for part in some))
            for key in some[0].all_settings
        }
        choices = [*{id(part.choices[0]): part.choices[0] for part in some}.values()]
        caveats = frozenset[Caveat]().union(*map(collect_choice_caveats, choices))
        merged.append(Group(label, row, runs, all_settings, caveats, choices))
    return merged


def _choose_criterion(candidates: Sequence[Group], requested: str | None) -> Criterion:
    runs = list_runs(candidates)
    stops = all(run.get_setting("goal.stop") == "true" for run in runs)
    goal = find_common_target(candidates) if stops else None
    if goal and (goal.metric == requested if requested else not is_test_metric(goal.metric)):
        return Criterion(goal.metric, goal.sign, goal.value)
    metrics = list_final_values(candidates)
    hidden = {key for run in runs for key, x in run.summary.get(HIDDEN_METRICS, {}).items() if x}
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
    """Return a run's final metric, or with a target its best one; also one that reports hide."""
    metric, sign, target = criterion
    if target is not None and (scores := [*filter(isfinite, list_logged_values(run, metric))]):
        return sign * max(sign * one for one in scores)
    hidden = run.summary.get(HIDDEN_METRICS, {}).get(metric)
    return get_last_value(run, metric) if hidden is None else hidden
