"""Run a sweep with `tune=`: the tuning jobs, the choice in each cell, and the final jobs."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from hydra.plugins.launcher import Launcher
from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.failures import print_notice, read_failed_jobs
from fedlocal.cli.sweeps.jobs import assign_job_folders, launch_plan
from fedlocal.cli.sweeps.keys import is_personalized
from fedlocal.cli.sweeps.sweep import Overrides, Sweep
from fedlocal.jobs.provenance import load_origin
from fedlocal.jobs.stored_settings import select_fixed_overrides
from fedlocal.report.analysis.metrics import list_logged_metrics
from fedlocal.report.analysis.tuning import compare_candidates
from fedlocal.report.choices import (
    Choice,
    Trial,
    TunedCell,
    TuningRecord,
    load_tuning_record,
    save_tuning_record,
)
from fedlocal.report.runs import read_run
from fedlocal.report.selection.groups import Group
from fedlocal.report.settings import format_setting_value
from fedlocal.rounds.goal import COST_FIELDS
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.known_keys import BASELINES, LENGTH_KEYS, MATCHED_JOBS, SCHEDULE_KEYS
from fedlocal.settings.overrides import (
    format_override_value,
    is_under_any_key,
    override_key,
    parse_override,
    select_value,
)
from fedlocal.settings.per_strategy import get_setting_key
from fedlocal.utils.files.run_layout import ORIGIN, SUMMARY
from fedlocal.utils.outputs import show_lines
from fedlocal.utils.text import format_count

# The number of each job's folder, by the job's overrides.
_Folders = Mapping[tuple[str, ...], int]

FIRST_TUNING_SEED = 1_000_000
LOCAL_ONLY = BASELINES[1]


class Candidate(NamedTuple):
    """One combination of the tuned values in a cell.

    Attributes:
        values: The value of each tuned key.
        final_jobs: Its jobs with the stated seeds.
        tuning_jobs: Its jobs with the tuning seeds; none if it is the cell's only candidate.
    """

    values: dict[str, str]
    final_jobs: list[Overrides]
    tuning_jobs: list[Overrides]


class GridCell(NamedTuple):
    """The jobs of a grid that differ only in the tuned keys and the seed.

    Attributes:
        overrides: The overrides that they share.
        candidates: Its candidates, in the order of the grid.
        metric: The validation metric that decides; None for the accuracy, or else the loss.
        target: Its `goal.target`, if it has one and several candidates.
    """

    overrides: list[str]
    candidates: list[Candidate]
    metric: str | None
    target: float | None


def run_tuned_sweep(
    sweep: Sweep, launcher: Launcher, jobs: Sequence[Overrides], keys: Sequence[str]
) -> None:
    """Choose the values of `keys` in each cell of a grid, and run its `jobs` with those values."""
    cells = _list_cells(sweep, jobs, keys)
    earlier = record.cells if (record := load_tuning_record(sweep.folder)) else []
    if record and {*record.keys} != {*keys}:
        raise ConfigError(
            f"{sweep.folder} holds a sweep with tune=[{','.join(record.keys)}]; tune other keys in"
            " another hydra.sweep.dir"
        )
    if sweep.cfg.checkpoint.strict and not sweep.reruns_stale:
        # Stop before the tuning jobs if an edit would stop the final ones.
        present = {select_fixed_overrides(cell.overrides) for cell in cells}
        kept = [cell for cell in earlier if select_fixed_overrides(cell.overrides) in present]
        numbers = sorted({one for cell in kept for one in (*cell.tuning_runs, *cell.final_runs)})
        sweep.resolve_stale_runs([sweep.folder / str(number) for number in numbers])
    trials = [job for cell in cells for one in cell.candidates for job in one.tuning_jobs]
    # Jobs are named by their seeds too.
    grid = [*jobs, *([one for one in job if override_key(one) == "seed"] for job in trials)]
    folders: _Folders = {}
    if trials:
        plan = assign_job_folders(trials, sweep)
        _check_targets_are_kept(sweep, cells, plan.folders)
        show_lines([f"Tuning {' and '.join(keys)}: {format_count(plan.size, 'job')}", *plan.lines])
        launch_plan(sweep, launcher, plan, grid)
        folders = plan.folders

    failed = {number for _, number in read_failed_jobs(sweep.folder)}
    decided = [(cell, one) for cell in cells if (one := _choose(sweep, cell, folders, failed))]
    chosen = list[list[Overrides]]()
    for cell, choice in decided:
        best = next(one for one in cell.candidates if one.values == choice.best.values)
        chosen.append(best.final_jobs)
    # In the order of a plain sweep.
    wanted = {(*job,) for own in chosen for job in own}
    if not (finals := [job for job in jobs if (*job,) in wanted]):
        return
    plan = assign_job_folders(finals, sweep, taken={*folders.values()})
    tuned = [
        TunedCell(
            cell.overrides,
            choice,
            sorted({folders[*job,] for one in cell.candidates for job in one.tuning_jobs}),
            [plan.folders[*job,] for job in own],
        )
        for (cell, choice), own in zip(decided, chosen, strict=True)
    ]
    save_tuning_record(sweep.folder, TuningRecord([*keys], _merge_cells(earlier, tuned)))
    show_lines([f"Final runs: {format_count(plan.size, 'job')}", *plan.lines])
    launch_plan(sweep, launcher, plan, grid)


def _list_cells(sweep: Sweep, jobs: Sequence[Overrides], keys: Sequence[str]) -> list[GridCell]:
    """Return the cells of a grid's jobs.

    Raises:
        ConfigError: A cell cannot be tuned.
    """
    seeds = [f"seed={FIRST_TUNING_SEED + index}" for index in range(sweep.cfg.tune_seeds)]
    if stated := sorted({one for job in jobs for one in job} & {*seeds}):
        raise ConfigError(f"{stated[0]} is a tuning seed; the final runs need fresh ones")
    grid = dict[tuple[str, ...], dict[tuple[str, ...], list[Overrides]]]()
    for job in jobs:
        tuned = tuple(one for one in job if is_under_any_key(get_setting_key(one), keys))
        # The length of a baseline follows from the seed of its job.
        derived = (*LENGTH_KEYS, *SCHEDULE_KEYS) * (MATCHED_JOBS in map(override_key, job))
        shared = _drop_keys(job, ["seed", *keys, *derived])
        grid.setdefault((*shared,), {}).setdefault(tuned, []).append(job)
    cells = list[GridCell]()
    for shared, finals in grid.items():
        candidates = list[Candidate]()
        for tuned, own in finals.items():
            values = {get_setting_key(one): parse_override(one).value() for one in tuned}
            texts = {key: format_setting_value(value) for key, value in values.items()}
            candidates.append(Candidate(texts, own, []))
        # A job that cannot be composed reports its error.
        cfg = sweep.compose_job(candidates[0].final_jobs[0]) if len(finals) > 1 else None
        changes, metric = _replace_test_scores(cfg) if cfg else ([], None)
        for candidate in candidates * (len(finals) > 1):
            kept = _drop_keys(candidate.final_jobs[0], ["seed", *map(override_key, changes)])
            candidate.tuning_jobs.extend([*kept, seed, *changes] for seed in seeds)
        target = select_value(cfg, "goal.target") if cfg else None
        cells.append(GridCell([*shared], candidates, metric, target))
    return cells


def _replace_test_scores(cfg: DictConfig) -> tuple[list[str], str | None]:
    """Return the overrides that make a job a tuning job, and the metric that it states.

    Raises:
        ConfigError: The job cannot be tuned.
    """
    strategy = cfg.hydra.runtime.choices.strategy
    if select_value(cfg, "privacy.epsilon") and select_value(cfg, "privacy.seed") is None:
        raise ConfigError(
            "tune= would spend the privacy budget again in every tuning run; tune on other"
            " people's examples, or in a simulation with privacy.seed"
        )
    if strategy != LOCAL_ONLY and is_personalized(cfg):
        raise ConfigError(
            f"tune= chooses on validation data, but the personalized models of strategy={strategy}"
            " are scored only on the clients' test examples; give it one value with"
            f" +per_strategy.{strategy}.KEY=VALUE"
        )
    changes = {"++dataset.validation_only": "true"}
    # The models of this baseline validate on examples that their clients hold out.
    is_local = strategy == LOCAL_ONLY
    if is_local or select_value(cfg, "evaluate.clients"):
        changes |= {"evaluate.clients": str(is_local).lower(), "evaluate.fine_tune_steps": "0"}
    goal: Any = OmegaConf.to_container(cfg.goal)
    stated = None if "${goal_metric:" in str(goal["metric"]) else select_value(cfg, "goal.metric")
    has_target = goal["target"] is not None and stated not in COST_FIELDS
    if has_target and goal["patience"] is None:
        stated = stated or "test_accuracy"
    selectors = {
        "checkpoint.best": select_value(cfg, "checkpoint.best"),
        "goal.metric": None if stated in COST_FIELDS else stated,
    }
    metrics = {key: _to_validation_metric(key, one) for key, one in selectors.items() if one}
    if is_local:
        metrics = {key: f"client_{one.partition('_')[2]}_mean" for key, one in metrics.items()}
    changes |= metrics | ({"goal.stop": "true"} if has_target else {})
    metric = metrics.get("goal.metric") or metrics.get("checkpoint.best")
    return [f"{key}={value}" for key, value in changes.items()], metric


def _to_validation_metric(key: str, metric: str) -> str:
    part, _, name = metric.partition("_")
    if part not in ("test", "validation"):
        raise ConfigError(
            f"tune= chooses on validation data, and {key}={metric} has no validation form; give a"
            " metric that begins with test_ or validation_"
        )
    return f"validation_{name}"


def _drop_keys(job: Overrides, keys: Sequence[str]) -> list[str]:
    return [one for one in job if not is_under_any_key(get_setting_key(one), keys)]


def _check_targets_are_kept(sweep: Sweep, cells: Sequence[GridCell], folders: _Folders) -> None:
    """Refuse to reuse a tuning run of another target, since a finished run keeps its goal."""
    for cell in cells:
        jobs = (job for one in cell.candidates for job in one.tuning_jobs)
        for folder in (sweep.folder / str(folders[*job,]) for job in jobs):
            goal = load_origin(folder).config["goal"] if (folder / ORIGIN).is_file() else None
            if goal and goal["metric"] not in COST_FIELDS and goal["target"] != cell.target:
                stored = format_override_value(goal["target"])
                raise ConfigError(
                    f"{folder} has been tuned with goal.target={stored}; another target needs other"
                    " tuning runs, so give the command with another hydra.sweep.dir"
                )


def _choose(
    sweep: Sweep, cell: GridCell, folders: _Folders, failed: Collection[str]
) -> Choice | None:
    """Return the choice in a cell; None, with a notice, if one of its tuning jobs has no result."""
    # Values that the method does not read share their runs.
    candidates = dict[tuple[str, ...], Candidate]()
    for one in cell.candidates:
        candidates.setdefault(tuple(str(folders[*job,]) for job in one.tuning_jobs), one)
    names = [name for own in candidates for name in own]
    if lacking := [x for x in names if x in failed or not (sweep.folder / x / SUMMARY).exists()]:
        settings = " ".join(one for one in cell.overrides if override_key(one) != MATCHED_JOBS)
        print_notice(
            f"no value is chosen{f' for {settings}' * bool(settings)}, because tuning job"
            f" {lacking[0]} has no result; repair it or leave its value out, and resume"
        )
        return None
    if len(candidates) == 1:
        return Choice([Trial(cell.candidates[0].values)])
    groups = [
        Group("", one.values, tuple(read_run(sweep.folder / name, name) for name in own))
        for own, one in candidates.items()
    ]
    logged = list_logged_metrics(groups)
    own = next((key for key in ("client_accuracy_mean", "client_loss_mean") if key in logged), None)
    return compare_candidates(groups, cell.metric or own)


def _merge_cells(earlier: Sequence[TunedCell], present: Sequence[TunedCell]) -> list[TunedCell]:
    """Return the earlier cells that no present one replaces, followed by the present ones.

    A cell with an unchanged choice keeps its final runs of seeds that the command does not list.
    """

    def identify(cell: TunedCell) -> set[object]:
        # A longer cell has other overrides, but extends the same runs.
        return {frozenset(cell.overrides), *cell.tuning_runs, *cell.final_runs}

    successors = {name: cell for cell in present for name in identify(cell)}
    kept = list[TunedCell]()
    for cell in earlier:
        successor = next((successors[one] for one in identify(cell) if one in successors), None)
        if successor is None:
            kept.append(cell)
        elif successor.choice.best.values == cell.choice.best.values:
            successor.final_runs[:] = sorted({*successor.final_runs, *cell.final_runs})
    return [*kept, *present]
