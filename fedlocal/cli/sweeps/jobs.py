"""Decide which jobs of a grid have to run, and assign their folders.

Jobs that differ only in a setting that they do not read run once. In a folder that already has
runs, each job reuses the folder of the run with its settings, and a new job gets a free number.
"""

import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from hydra.plugins.launcher import Launcher
from omegaconf import OmegaConf

from fedlocal.cli.failures import read_failed_jobs
from fedlocal.cli.sweeps.sweep import Composer, Overrides, Sweep
from fedlocal.jobs.job_names import VARYING_KEY
from fedlocal.jobs.provenance import has_rounds, list_differences
from fedlocal.jobs.stored_settings import (
    StoredRun,
    locate_stored_run,
    read_stated_settings,
    resolve_settings,
    select_fixed_keys,
    select_fixed_overrides,
)
from fedlocal.runs.record.record import join_differences
from fedlocal.settings.compose import read_composed_config
from fedlocal.settings.known_keys import MATCHED_JOBS, read_top_level_names
from fedlocal.settings.merging import locate_option_files
from fedlocal.settings.overrides import drop_transient_overrides, list_overrides, override_key
from fedlocal.settings.unused_settings import (
    INDIRECT_TOP_LEVEL_KEYS,
    find_unused_lr_and_step_settings,
)
from fedlocal.utils.files.run_layout import ERROR, ORIGIN, SUMMARY, SWEEP
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.text import is_number

# Beginning of the override that gives a job its folder.
SUBDIR_PREFIX = "hydra.sweep.subdir="
# Settings that decide which keys a strategy reads.
STRATEGY_KEYS = ("strategy", "period", "rate", "rounds", "experiment")


class Plan(NamedTuple):
    """The jobs that a sweep launches.

    Attributes:
        checks: One finished job for each dataset of the finished jobs, which checks these data.
        jobs: The overrides of the jobs that have work to do.
        size: The number of all jobs, with the finished ones.
        lines: Messages for the user about duplicate jobs and existing runs.
        others: The folder's runs that no job asks for.
        folders: The number of each job's folder, by its overrides; empty if the user names them.
    """

    checks: list[Overrides]
    jobs: list[Overrides]
    size: int
    lines: list[str]
    others: Sequence[StoredRun]
    folders: Mapping[tuple[str, ...], int]


class _Match(NamedTuple):
    """A job's stored run.

    Attributes:
        run: The run.
        added: The override with which the job reads the run's files, if it resumes it.
        is_same: Whether the job changes nothing, not even the length.
    """

    run: StoredRun
    added: list[str]
    is_same: bool


def assign_job_folders(
    jobs: Sequence[Overrides], sweep: Sweep, taken: Collection[int] = ()
) -> Plan:
    """Drop duplicate and finished jobs, and give each other one its folder or a free number.

    The `taken` numbers belong to other jobs, even if these have not started.

    Raises:
        ConfigError: The code of a job's run has changed.
    """
    if not has_numbered_folders(sweep):
        # Folders that the user names stay as they are named.
        sweep.resolve_stale_runs(sorted({one.parent for one in sweep.folder.glob(f"*/{ORIGIN}")}))
        return Plan([], [*jobs], len(jobs), [], [], {})
    runs = dict[int, StoredRun]()
    names = (path.parent.name for path in sweep.folder.glob(f"*/{ORIGIN}"))
    for number in sorted(int(name) for name in names if name.isdecimal()):
        # Its job says what is damaged.
        with suppress(ValueError):
            runs[number] = StoredRun(Path(sweep.folder, str(number)), sweep.loader.places)
    matches = _match_jobs(jobs, [*runs.values()], sweep)
    duplicates, lines = _find_duplicate_jobs(jobs, {*matches}, sweep.compose_job)
    stale = sweep.resolve_stale_runs([match.run.folder for match in matches.values()])
    used = {*runs, *taken}
    free = (number for number in count(len(jobs)) if number not in used)
    numbers = dict[int, int]()
    checks = dict[str, tuple[int, Overrides]]()
    pending = list[tuple[int, Overrides]]()
    for index, job in enumerate(jobs):
        if (match := matches.get(index)) is None:
            if index not in duplicates:
                numbers[index] = next(free) if index in used else index
                pending.append((numbers[index], job))
            continue
        folder, origin = match.run.folder, match.run.origin
        numbers[index] = int(folder.name)
        numbered = numbers[index], [*job, *match.added]
        if match.is_same and (folder / SUMMARY).exists() and folder not in stale:
            checks.setdefault(repr((origin.config["dataset"], origin.files)), numbered)
        else:
            pending.append(numbered)
    size = len(jobs) - len(duplicates)
    matched = {match.run for match in matches.values()}
    others = [run for run in runs.values() if run not in matched]
    if matched or runs.keys() - taken:
        finished = sum((run.folder / SUMMARY).exists() for run in matched)
        lines.append(f"{finished} of {size} runs are in {sweep.folder} already")
        lines += _describe_edited_options(matches.values(), sweep)
    launched: list[Overrides] = [
        [*job, *[f"{SUBDIR_PREFIX}{number}"] * (number != position)]
        for position, (number, job) in enumerate([*checks.values(), *pending])
    ]
    folders = {(*job,): numbers[duplicates.get(at, at)] for at, job in enumerate(jobs)}
    return Plan(launched[: len(checks)], launched[len(checks) :], size, lines, others, folders)


def has_numbered_folders(sweep: Sweep) -> bool:
    """Return whether the folders of a sweep's jobs have their numbers as names."""
    written: Any = OmegaConf.to_container(sweep.cfg.hydra.sweep)
    return written["subdir"] == "${hydra.job.num}"


def _match_jobs(
    jobs: Sequence[Overrides], runs: Sequence[StoredRun], sweep: Sweep
) -> dict[int, _Match]:
    """Return the stored run of each job that has one, by the job's index.

    A run of the same length precedes one that the job would extend, and a run of the same command
    one whose settings were spelled differently.
    """

    @cache
    def read_job(job: tuple[str, ...], num_clients: int) -> Any:
        cfg = sweep.compose_job(job)
        return cfg and (read_composed_config(cfg, cfg.hydra), resolve_settings(cfg, num_clients))

    @cache
    def compare(index: int, run: StoredRun, is_same_command: bool) -> _Match | None:
        job = drop_transient_overrides(jobs[index])
        has_failed = (run.folder / ERROR).exists()
        added = [locate_stored_run(run.folder)] * (sweep.is_resumed and is_same_command)
        added *= not has_failed
        if added and {*job} == {*run.origin.overrides}:
            return _Match(run, added, is_same=True)
        if is_same_command and not has_rounds(run.folder):
            # The job starts again, also after a repair of its files.
            return _Match(run, added, is_same={*job} == {*run.origin.overrides})
        if (described := read_job((*job, *added), run.final["K"])) is None:
            # The job reports its error.
            return _Match(run, added, is_same=False) if is_same_command else None
        changes = run.list_changes(*described)
        return None if select_fixed_keys(changes) else _Match(run, added, not changes)

    by_command = dict[frozenset[str], list[StoredRun]]()
    for run in reversed(runs):
        by_command.setdefault(select_fixed_overrides(run.origin.overrides), []).append(run)
    matches = dict[int, _Match]()
    unused = dict.fromkeys(runs)
    for needs_same, is_same_command in (True, True), (True, False), (False, True), (False, False):
        by_seed = dict[int, list[StoredRun]]()
        for run in unused:
            by_seed.setdefault(run.final["seed"], []).append(run)
        for index, job in enumerate(jobs):
            if index in matches or not unused:
                continue
            if is_same_command:
                candidates = by_command.get(select_fixed_overrides(job), [])
            else:
                described = read_job((*job,), runs[0].final["K"])
                candidates = by_seed.get(described[1]["seed"], []) if described else []
            found = (compare(index, run, is_same_command) for run in candidates if run in unused)
            if match := next((one for one in found if one and one.is_same >= needs_same), None):
                matches[index] = match
                del unused[match.run]
    return matches


def _describe_edited_options(matches: Collection[_Match], sweep: Sweep) -> Iterator[str]:
    """Yield a message on each config file that has changed since one of the runs read it."""
    files = locate_option_files(sweep.loader.places)
    edited = dict[str, StoredRun]()
    for run in (match.run for match in matches if match.added):
        options = run.origin.options.items()
        edited |= {f"{path}.yaml": run for path, text in options if files.read_own(path) != text}
    for path, run in edited.items():
        present = read_stated_settings(run.origin.overrides, sweep.loader.places, run.final["K"])
        if present and (changes := list_differences(run.stated, present)):
            yield (
                f"{path} has changed ({join_differences(changes)}): jobs that have started keep"
                " their settings, and the others read the present file. To run all jobs with it,"
                f" give the whole command with hydra.sweep.dir={sweep.folder}; or undo the edit"
            )


def _find_duplicate_jobs(
    jobs: Sequence[Overrides], stored: set[int], compose: Composer
) -> tuple[dict[int, int], list[str]]:
    """Map the index of each job that differs only in unread keys to its original; add messages.

    The jobs with the indices `stored` have a run, and are never duplicates.
    """
    counts = Counter(map(override_key, {one for job in jobs for one in job}))
    swept = [key for key in INDIRECT_TOP_LEVEL_KEYS if counts[key] > 1]
    unread_by_form = dict[tuple[str, ...], list[str]]()
    reads_all = dict[str, bool]()
    first_jobs = dict[frozenset[str], int]()
    duplicates = dict[int, int]()
    lines = list[str]()

    def list_unread_keys(job: Overrides) -> list[str]:
        if (form := tuple(map(strip_numeric_value, job))) not in unread_by_form:
            unread = find_unused_lr_and_step_settings(cfg) if (cfg := compose(job)) else ()
            unread_by_form[form] = [key for key in unread if key in swept]
        return unread_by_form[form]

    for at in sorted(range(len(jobs)), key=lambda at: at not in stored) if swept else ():
        job = jobs[at]
        strategy = " ".join(x for x in job if override_key(x).split(".")[0] in STRATEGY_KEYS)
        if strategy not in reads_all:
            reads_all[strategy] = not list_unread_keys(job)
        # Any other setting may refer to the key.
        keys = [] if reads_all[strategy] else list_unread_keys(job)
        rest = frozenset(one for one in job if override_key(one) not in keys)
        if keys and first_jobs.setdefault(rest, at) != at and at not in stored:
            duplicates[at] = first_jobs[rest]
            unread = f"{strategy or 'the method'} does not read {' and '.join(keys)}"
            lines.append(f"{unread}: one run is used for all values")
    return duplicates, [*dict.fromkeys(lines)]


@cache
def strip_numeric_value(override: str) -> str:
    """Return only the key of a numeric override, as "lr" for "lr=0.1"; others unchanged.

    A number cannot change which keys a job has or reads, unless it names an option of a group.
    """
    key, _, value = override.partition("=")
    is_option = override_key(key) in read_top_level_names()[1]
    return key if is_number(value) and not is_option else override


def launch_plan(sweep: Sweep, launcher: Launcher, plan: Plan, grid: Sequence[Overrides]) -> None:
    """Run the jobs of a plan, named by the keys in which the jobs of `grid` differ."""
    record = sweep.folder / SWEEP
    earlier = record.read_bytes() if record.is_file() else None
    started = _read_origin_times(sweep.folder)
    failed_before = len(read_failed_jobs(sweep.folder))

    # Save the configuration for `resume=`, and the keys by which the jobs are named.
    stored = deepcopy(sweep.cfg)
    stored.hydra.overrides.task = drop_transient_overrides(list_overrides(sweep.cfg))
    stored.checkpoint.strict = True
    counts = Counter(map(override_key, {one.lstrip("+") for job in grid for one in job}))
    varying = [key for key, count in counts.items() if count > 1 and key != MATCHED_JOBS]
    OmegaConf.update(stored, VARYING_KEY, sorted(varying), force_add=True)
    write_atomically(record, OmegaConf.to_yaml(stored))

    launched = [*plan.checks, *plan.jobs]
    sweep.loader.progress = plan.size - len(plan.jobs), len(plan.checks), plan.size, time.time()
    size = sweep.cfg.hydra.sweeper.max_batch_size
    size = len(launched) if size in (None, -1) else size
    for first in range(0, len(launched), size):
        for result in launcher.launch(launched[first : first + size], initial_job_idx=first):
            # Reading it raises the job's exception.
            _ = result.return_value
    is_refused = len(read_failed_jobs(sweep.folder)) - failed_before >= len(launched)
    if earlier is not None and is_refused and _read_origin_times(sweep.folder) == started:
        # Every later resume would repeat the mistake.
        write_atomically(record, earlier.decode())


def _read_origin_times(folder: Path) -> dict[Path, int]:
    """Return when each job last stored its settings, which it does before it trains."""
    return {path: path.stat().st_mtime_ns for path in folder.rglob(ORIGIN)}
