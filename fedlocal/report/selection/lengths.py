"""Read a study at one point for `--at`, with each condition once, whatever lengths it has."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import ceil, inf

from fedlocal.report.analysis.points import Point, read_run_at
from fedlocal.report.analysis.tuning import compare_tuning_runs
from fedlocal.report.plan import LENGTH_KEYS, Cell
from fedlocal.report.runs import (
    CUT,
    FinishedRun,
    add_to_summary,
    build_run_labels,
    is_unfinished,
)
from fedlocal.report.selection.baselines import hide_derived_keys, list_baselines_under_their_jobs
from fedlocal.report.selection.groups import Caveat, add_caveat
from fedlocal.report.selection.study import (
    Job,
    PlannedSweep,
    Study,
    create_jobs,
    drop_displaced_runs,
    list_gaps,
)
from fedlocal.report.selection.versions import find_scheduled_length, has_stopped_early
from fedlocal.report.settings import STRATEGY, Settings, format_setting_value
from fedlocal.settings.known_keys import BASELINES, MATCHED_JOBS, SCHEDULE_KEYS
from fedlocal.settings.overrides import override_key
from fedlocal.utils.text import is_number


def read_study_at(
    sweeps: Sequence[PlannedSweep], runs: Sequence[FinishedRun], point: Point
) -> Study:
    """Return the results that the runs and the cells of their sweeps have at a point.

    Raises:
        ValueError: There is none.
    """
    runs = drop_displaced_runs(sweeps, runs)
    planned = [job for one in sweeps for cell in one.plan.cells for job in one.list_jobs(cell)]
    taken = {job.run.folder for job in planned if job.run}
    jobs = [
        job for one in sweeps for cell in one.plan.cells for job in _list_jobs(one, cell, point)
    ]
    jobs += [job for run in runs if run.folder not in taken for job in _describe_run(run)]
    # The seeds of a tuned cell share its choice, and so they must come from one length.
    lengths = dict[object, dict[object, list[Job]]]()
    for job in jobs:
        is_tuned = job.lack is Caveat.NO_CHOICE or bool(job.choice and job.choice.best.values)
        shared = frozenset(_drop_length(job.cell).items())
        found = lengths.setdefault((job.folder, shared, is_tuned or job.own.get("seed")), {})
        found.setdefault((*map(job.cell.get, LENGTH_KEYS),), []).append(_read_job_at(job, point))
    jobs = [
        job._replace(cell=_drop_length(job.cell) | _state_length(point))
        for found in lengths.values()
        for job in min(found.values(), key=lambda some: _rank_length(some, point))
    ]
    if not (shown := [job.run for job in jobs if job.run]):
        raise ValueError(_explain_no_result(runs, point))
    labels = build_run_labels([run.folder for run in shown])
    shown = [run._replace(label=label) for run, label in zip(shown, labels, strict=True)]
    choices = {job.run.folder: job.choice for job in jobs if job.run and job.choice}
    return Study(shown, list_gaps(jobs), choices)


def _list_jobs(sweep: PlannedSweep, cell: Cell, point: Point) -> list[Job]:
    """Return the final jobs of the candidate that wins at a point."""
    jobs = sweep.list_jobs(cell)
    if cell.choice is None or (criterion := cell.choice.criterion) is None:
        return jobs
    # A derived plan records its metric only in its choices.
    cell = replace(cell, metric=cell.metric or criterion.metric)
    chosen = list[Job]()
    for job in {str(job.cell): job for job in jobs}.values():
        found = jobs if _has_length(job.cell, point) else _choose_again(sweep, cell, job, point)
        chosen += [one for one in found if one.cell == job.cell]
    return chosen


def _choose_again(sweep: PlannedSweep, cell: Cell, job: Job, point: Point) -> list[Job]:
    trials = dict[int, FinishedRun]()
    for number in cell.tuning_runs:
        run = sweep.read_run(number)
        if run is None or (run := read_run_at(run, _convert_point(job, run, point))) is None:
            return sweep.list_jobs(replace(cell, choice=None))
        trials[number] = run
    if not all(one.tuning_runs for one in cell.candidates):
        return sweep.list_jobs(replace(cell, choice=None))
    cell = replace(cell)
    cell.select(compare_tuning_runs(trials, sweep.plan, cell))
    return sweep.list_jobs(cell)


def _describe_run(run: FinishedRun) -> list[Job]:
    """Return the job of a run that belongs to no cell."""
    lack = Caveat.UNFINISHED if is_unfinished(run) else None
    job = Job(run.folder.parent, f"run {run.label}", {}, {"seed": str(run.seed)}, run, lack)
    overrides = [one for one in run.summary.get("overrides", ()) if override_key(one) != "seed"]
    return create_jobs(job, overrides)


def _read_job_at(job: Job, point: Point) -> Job:
    if job.run is None or job.lack:
        return job._replace(run=None)
    own = _convert_point(job, job.run, point)
    if (run := read_run_at(job.run, own)) is None:
        return job._replace(run=None, lack=Caveat.NO_EVALUATION)
    if _has_followed_another_length(job.run, own):
        run = add_caveat(run, Caveat.OTHER_SCHEDULE)
    return job._replace(run=_replace_length(run, point))


def _convert_point(job: Job, run: FinishedRun, point: Point) -> Point:
    """Return the steps that a baseline has taken at a round of its job; else the point itself."""
    rounds = job.cell.get("rounds", "")
    is_matched = isinstance(run.summary.get("config", {}).get(MATCHED_JOBS), list)
    if point.axis != "rounds" or not is_matched or not rounds.isdecimal():
        return point
    steps = int(job.cell.get("steps") or run.history[-1]["local_steps"])
    return Point("steps", ceil(steps * point.value / int(rounds)))


def _has_followed_another_length(run: FinishedRun, point: Point) -> bool:
    if (length := find_scheduled_length(run)) is None:
        return False
    if length:
        return length != f"{format_setting_value(point.value)} {point.axis}"
    if run.diverged or has_stopped_early(run):
        return run.get_setting(point.axis) != format_setting_value(point.value)
    return point.count_rows(run) != len(run.history)


def _replace_length(run: FinishedRun, point: Point) -> FinishedRun:
    """Return a run with the point as its length, so that runs of different lengths are compared."""
    (run,) = list_baselines_under_their_jobs([hide_derived_keys(run)])
    if "config" in run.summary:
        run = add_to_summary(run, {"config": run.summary["config"] | {MATCHED_JOBS: None}})
    length = _state_length(point)
    stated = {key: x for key, x in run.stated.items() if key in length or key not in LENGTH_KEYS}
    unset = dict.fromkeys((*LENGTH_KEYS, "stop_at_steps"), "")
    return run._replace(settings={**run.settings, **unset, **length}, stated=stated | length)


def _state_length(point: Point) -> Settings:
    return {point.axis: format_setting_value(point.value)} if point.is_length else {}


def _drop_length(cell: Settings) -> Settings:
    # The sweep has given a baseline the schedule of its job.
    keys = *LENGTH_KEYS, *SCHEDULE_KEYS * (cell.get(STRATEGY) in BASELINES)
    return {key: value for key, value in cell.items() if key not in keys}


def _has_length(cell: Settings, point: Point) -> bool:
    return point.is_length and cell.get(point.axis) == format_setting_value(point.value)


def _rank_length(jobs: Sequence[Job], point: Point) -> tuple[bool, int, bool, bool, float]:
    """Prefer a tuned cell of the point's length, then more results, whole runs and short ones."""
    job = jobs[0]
    is_own = _has_length(job.cell, point)
    has_own_choice = is_own and bool(job.lack is Caveat.NO_CHOICE or job.own.keys() - {"seed"})
    runs = [one.run for one in jobs if one.run]
    stated = (job.cell.get(key, "") for key in LENGTH_KEYS)
    length = min(map(float, filter(is_number, stated)), default=inf)
    is_cut = any(CUT in run.summary for run in runs)
    return not has_own_choice, -len(runs), not is_own, is_cut, length


def _explain_no_result(runs: Sequence[FinishedRun], point: Point) -> str:
    """Return the error of a point without results, with the nearest points that a run has."""

    def iter_costs(run: FinishedRun) -> Iterator[float]:
        evaluated = (row for row in run.history if row.get("train_loss") is not None)
        return filter(None, map(point.budget.read_cost, evaluated))

    costs = sorted({cost for run in runs for cost in iter_costs(run)})
    near = [x for x in costs if x < point.value][-1:] + [x for x in costs if x > point.value][:1]
    listed = " and ".join(str(point._replace(value=cost)) for cost in near)
    return f"no finished run with the chosen values has an evaluation at {point}" + (
        f"; the nearest evaluations are at {listed}" * bool(near)
    )
