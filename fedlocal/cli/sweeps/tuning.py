"""Run a sweep with `tune=`: the tuning jobs, the choice in each cell, and the final jobs."""

from collections.abc import Collection, Mapping, Sequence

from hydra.plugins.launcher import Launcher

from fedlocal.cli.failures import print_notice, read_failed_jobs
from fedlocal.cli.sweeps.jobs import assign_job_folders, launch_plan
from fedlocal.cli.sweeps.sweep import Overrides, Sweep
from fedlocal.cli.sweeps.tuning_jobs import Candidate, GridCell, list_cells
from fedlocal.jobs.provenance import load_origin
from fedlocal.jobs.stored_settings import select_fixed_overrides
from fedlocal.report.analysis.series import list_logged_metrics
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
from fedlocal.rounds.goal import COST_FIELDS
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.key_roles import MATCHED_JOBS
from fedlocal.settings.overrides import format_override_value, override_key
from fedlocal.utils.files.run_layout import ORIGIN, SUMMARY
from fedlocal.utils.outputs import show_lines
from fedlocal.utils.text import format_count

# The number of each job's folder, by the job's overrides.
_Folders = Mapping[tuple[str, ...], int]


def run_tuned_sweep(
    sweep: Sweep, launcher: Launcher, jobs: Sequence[Overrides], keys: Sequence[str]
) -> None:
    """Choose the values of `keys` in each cell of a grid, and run its `jobs` with those values."""
    cells = list_cells(sweep, jobs, keys)
    earlier = record.cells if (record := load_tuning_record(sweep.folder)) else []
    if record and {*record.keys} != {*keys}:
        raise ConfigError(
            f"{sweep.folder} holds a sweep with tune=[{','.join(record.keys)}]; tune other keys in"
            " another hydra.sweep.dir"
        )
    _check_final_runs_are_current(sweep, cells, earlier)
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
    chosen = [_find_best_candidate(cell, choice).final_jobs for cell, choice in decided]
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


def _check_final_runs_are_current(
    sweep: Sweep, cells: Sequence[GridCell], earlier: Sequence[TunedCell]
) -> None:
    """Stop before the tuning jobs if an edit would stop the final ones."""
    if sweep.cfg.checkpoint.strict and not sweep.reruns_stale:
        present = {select_fixed_overrides(cell.overrides) for cell in cells}
        kept = [cell for cell in earlier if select_fixed_overrides(cell.overrides) in present]
        numbers = sorted({one for cell in kept for one in (*cell.tuning_runs, *cell.final_runs)})
        sweep.resolve_stale_runs([sweep.folder / str(number) for number in numbers])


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


def _find_best_candidate(cell: GridCell, choice: Choice) -> Candidate:
    return next(one for one in cell.candidates if one.values == choice.best.values)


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
