"""Read the runs of some folders together with the jobs of their plans that have no result."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.report.choices import Choice
from fedlocal.report.plan import Cell, Plan, format_length
from fedlocal.report.planned import lacks_choice, load_plans
from fedlocal.report.runs import (
    FinishedRun,
    add_planned_settings,
    add_to_summary,
    is_unfinished,
    read_run,
)
from fedlocal.report.selection.baselines import DERIVED_KEYS
from fedlocal.report.selection.columns import FOLD
from fedlocal.report.selection.gaps import Gap
from fedlocal.report.selection.groups import Caveat
from fedlocal.report.settings import Settings, format_setting_value
from fedlocal.settings.errors import COMPOSITION_ERRORS
from fedlocal.settings.known_keys import MATCHED_JOBS, Role, has_role
from fedlocal.settings.overrides import (
    PARSERS,
    convert_clock_value,
    is_under_any_key,
    override_key,
    parse_override,
)
from fedlocal.settings.per_strategy import (
    get_setting_key,
    select_own_overrides,
)
from fedlocal.utils.files.run_layout import ERROR, FAILED, PLAN, SUMMARY, SWEEP


class Job(NamedTuple):
    """A place in a table, with or without a result.

    Attributes:
        folder: The folder of its sweep, or else the parent of its run.
        label: A name for notes, such as "job 4"; "" for a whole cell.
        cell: The stated settings, except the tuned ones and the seed.
        own: The tuned settings and the seed.
        run: Its run, which may be unfinished.
        lack: Why it has no result; None if it has one.
        choice: What decided its tuned settings.
    """

    folder: Path
    label: str
    cell: Settings
    own: Settings
    run: FinishedRun | None = None
    lack: Caveat | None = None
    choice: Choice | None = None


@dataclass
class PlannedSweep:
    """A sweep with a plan.

    Attributes:
        folder: Its folder.
        plan: Its plan.
        runs: The runs that have been read, by their numbers.
    """

    folder: Path
    plan: Plan
    runs: dict[int, FinishedRun] = field(default_factory=dict)

    @cached_property
    def _failed_numbers(self) -> set[str]:
        file = self.folder / FAILED
        lines = file.read_text(encoding="utf-8").splitlines() if file.is_file() else []
        # For example "2 in job 1 (lr=-1): ...".
        return {word.rstrip(":") for line in lines for word in line.split()[3:4]}

    def read_run(self, number: int) -> FinishedRun | None:
        """Return the run in a numbered folder, also a hidden one; None if it has none."""
        if number not in self.runs and (self.folder / str(number) / SUMMARY).exists():
            run = read_run(self.folder / str(number), str(number))
            self.runs[number] = add_planned_settings([run], {self.folder: self.plan})[0]
        return self.runs.get(number)

    def is_displaced(self, number: int) -> bool:
        """Return whether a folder holds a finished run that ends elsewhere than its job."""
        run, job = self.runs.get(number), self.plan.jobs.get(number)
        # A plan that was derived from its runs has no lengths of its own.
        if run is None or job is None or is_unfinished(run) or self.plan.command is not None:
            return False
        return not job.is_served_by(run.summary.get("overrides", ()), is_finished=True)

    def list_jobs(self, cell: Cell) -> list[Job]:
        """Return the final jobs of a cell, or one entry for a cell that has none."""
        if lacks_choice(self.plan, cell):
            return create_jobs(Job(self.folder, "", {}, {}, None, Caveat.NO_CHOICE), cell.overrides)
        values = cell.choice.best.values if cell.choice else {}
        whole = Job(self.folder, "", {}, values, None, Caveat.UNFINISHED, cell.choice)
        jobs = [self._read_job(whole, number) for number in cell.final_runs] or [whole]
        return [part for job in jobs for part in create_jobs(job, cell.overrides)]

    def _read_job(self, whole: Job, number: int) -> Job:
        run = self.read_run(number)
        run = None if self.is_displaced(number) else run
        planned = self.plan.jobs.get(number)
        seeds = [x for x in (planned.overrides if planned else ()) if override_key(x) == "seed"]
        seed = str(run.seed) if run else parse_settings(seeds).get("seed", "0")
        job = whole._replace(label=f"job {number}", own=whole.own | {"seed": seed}, run=run)
        if run and not is_unfinished(run):
            return job._replace(lack=None)
        has_failed = (self.folder / str(number) / ERROR).exists()
        is_failed = has_failed or str(number) in self._failed_numbers
        return job._replace(lack=Caveat.FAILED) if is_failed else job


class Study(NamedTuple):
    """The runs, gaps and choices of a report.

    Attributes:
        runs: The runs that it shows.
        gaps: The jobs and cells without a result.
        choices: What decided the tuned values of each run, by its folder; None for the plans' own.
    """

    runs: list[FinishedRun]
    gaps: Sequence[Gap] = ()
    choices: Mapping[Path, Choice] | None = None


def open_sweeps(folders: Sequence[Path], runs: Sequence[FinishedRun]) -> list[PlannedSweep]:
    """Return the planned sweeps in or below the folders, whose `runs` have been read."""
    roots = [folder.resolve() for folder in folders]
    # A sweep may have no run yet.
    records = (path for root in roots for path in root.rglob(PLAN))
    inside = [path for path in records if path.with_name(SWEEP).is_file()]
    inside += [run.folder for run in runs if any(map(run.folder.parent.is_relative_to, roots))]
    sweeps = {folder: PlannedSweep(folder, plan) for folder, plan in load_plans(inside).items()}
    for run in runs:
        if run.folder.parent in sweeps and run.folder.name.isdecimal():
            sweeps[run.folder.parent].runs[int(run.folder.name)] = run
    return [*sweeps.values()]


def compare_with_plans(sweeps: Sequence[PlannedSweep], runs: Sequence[FinishedRun]) -> Study:
    """Return the runs that a report shows, and what the plans of their sweeps still lack."""
    jobs = [job for sweep in sweeps for cell in sweep.plan.cells for job in sweep.list_jobs(cell)]
    return Study(drop_displaced_runs(sweeps, runs), list_gaps(jobs))


def drop_displaced_runs(
    sweeps: Sequence[PlannedSweep], runs: Sequence[FinishedRun]
) -> list[FinishedRun]:
    """Drop each run of another length than its job's, if it is tuned or repeats another run.

    No choice was made for its length. It repeats the copy for a shorter job until it is extended.
    """

    def identify(run: FinishedRun) -> object:
        length = format_length(run.summary.get("overrides", ()))
        return run.repeat, length, run.summary.get("params_sha256", run.folder)

    hidden = set[Path]()
    for sweep in sweeps:
        displaced = {*filter(sweep.is_displaced, sweep.runs)} - {*sweep.plan.kept}
        others = {identify(run) for number, run in sweep.runs.items() if number not in displaced}
        found = (sweep.runs[number] for number in displaced)
        hidden |= {run.folder for run in found if sweep.plan.tuned or identify(run) in others}
    return [run for run in runs if run.folder not in hidden]


def list_gaps(jobs: Sequence[Job]) -> list[Gap]:
    """Return the jobs without a result, each with the runs of the other seeds and folds."""
    rows = dict[object, list[Job]]()
    for job in jobs:
        shared = frozenset(item for item in job.cell.items() if item[0] != FOLD)
        rows.setdefault((job.folder, shared), []).append(job)
    gaps = list[Gap]()
    for some in rows.values():
        folders = frozenset(job.run.folder for job in some if job.run)
        gaps += [Gap(x.label, x.cell, x.own, x.lack, folders) for x in some if x.lack]
    return gaps


def create_jobs(job: Job, overrides: Sequence[str]) -> list[Job]:
    """Give a job the settings of its cell. A baseline is repeated for each job that it serves."""
    cell = parse_settings(overrides)
    shared = {key: x for key, x in cell.items() if not is_under_any_key(key, DERIVED_KEYS)}
    return [
        job._replace(cell=shared | parse_settings(length), run=_restrict(job.run, length))
        for length in _iter_matched_jobs(overrides)
    ] or [job._replace(cell=cell)]


def parse_settings(overrides: Sequence[str]) -> Settings:
    """Return the values that a job states and that may change a result, spelled as runs' are."""
    own = (one for one in select_own_overrides(overrides) if not one.startswith("~"))
    values = {get_setting_key(one): _parse_value(one) for one in own}
    kept = (key for key in values if not (has_role(key, Role.NEUTRAL) or key.startswith("hydra")))
    return {key: format_setting_value(values[key]) for key in kept}


def _parse_value(override: str) -> Any:
    with suppress(*COMPOSITION_ERRORS, ValueError):
        key, value = get_setting_key(override), parse_override(override).value()
        return convert_clock_value(key, value) if key in PARSERS else value
    # A result that was saved from Python may have any text as a label.
    return override.partition("=")[2]


def _iter_matched_jobs(overrides: Sequence[str]) -> Iterator[list[str]]:
    for value in (_parse_value(one) for one in overrides if override_key(one) == MATCHED_JOBS):
        yield from value if isinstance(value, list) else ()


def _restrict(run: FinishedRun | None, length: list[str]) -> FinishedRun | None:
    if run is None or not length:
        return run
    return add_to_summary(run, {"config": run.summary["config"] | {MATCHED_JOBS: [length]}})
