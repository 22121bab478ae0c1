"""Give each job of a plan its folder: that of its stored run, of one that it extends, or a new one.

A folder serves only jobs with its settings and its length. A longer job continues a stored run
in its folder, and the shorter job gets a copy.
"""

import shutil
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import count
from typing import NamedTuple

from fedlocal.cli.sweeps.keys import find_duplicate_jobs
from fedlocal.cli.sweeps.matching import JobMatcher, Spelling, is_end
from fedlocal.cli.sweeps.sweep import Overrides, Sweep, list_edited_files
from fedlocal.jobs.provenance import list_differences
from fedlocal.jobs.stored_settings import StoredRun, read_stated_settings
from fedlocal.report.plan import LENGTH_KEYS, Plan, PlannedJob, format_length
from fedlocal.runs.record.record import join_differences
from fedlocal.settings.known_keys import Role, has_role
from fedlocal.settings.merging import locate_option_files
from fedlocal.settings.overrides import override_key, select_value
from fedlocal.utils.files.folder_lock import is_folder_locked
from fedlocal.utils.files.run_layout import ORIGIN, SUMMARY, TRACKER_FILES
from fedlocal.utils.files.writing import DRAFT_PREFIX, delete_file, delete_folder

# A later length keeps the evaluations of an earlier one up to this many rounds, or times as many.
# Beyond that, they would cost more than the shorter runs save.
_FEW_ROUNDS, _MAX_GROWTH = 100, 5


class Work(NamedTuple):
    """The folders of some jobs, and those that have to be launched.

    Attributes:
        numbers: The folder of each job. Jobs with the same settings share one.
        checks: One finished job for each dataset of the finished jobs, which checks these data.
        pending: The jobs that have work to do.
        lines: Messages for the user.
    """

    numbers: list[int]
    checks: list[int]
    pending: list[int]
    lines: list[str]


class JobFolders:
    """Looks up and records the folders in `Plan.jobs`.

    A job that the plan has listed before is found by its spelling, without composing it.

    Attributes:
        matcher: Compares all other jobs.
        changed: The jobs that this command has added or changed.
        extended: The folders that it has given to longer jobs.
    """

    def __init__(self, sweep: Sweep, plan: Plan) -> None:
        self._sweep, self._plan = sweep, plan
        self.changed = set[int]()
        self.extended = set[int]()
        self._had_jobs = bool(plan.jobs)
        # The jobs of a first grid differ, unless some leave a key unstated.
        values = (texts for block in plan.blocks for texts in block.values.values())
        self._are_new = not (plan.jobs or plan.blocks[1:] or any(None in one for one in values))
        # The jobs that read the present option files, although their folders have a run.
        self._typed = set[int]()
        self._read_folders()

    def _read_folders(self) -> None:
        self.matcher = JobMatcher(self._sweep, self._plan)
        self._by_spelling = dict[Spelling, int]()
        for number, job in [*self._plan.jobs.items()]:
            if (run := self.matcher.runs.get(number)) is None:
                # The files that gave its defaults and its other spellings may have changed.
                job.spellings = job.spellings[:1]
                if job.defaults:
                    job.defaults = {}
                    self.matcher.describe_stored(number)
            elif not job.is_served_by(run.origin.overrides, self.matcher.is_finished(number)):
                del self._plan.jobs[number]
                continue
            self._by_spelling |= dict.fromkeys(map(frozenset, job.spellings), number)

    def get(self, job: Overrides) -> int | None:
        """Return the folder of a job that the plan has listed before."""
        return self._by_spelling.get(self.matcher.spell(job))

    def find(self, job: Overrides, is_typed: bool = False) -> int | None:
        """Return the folder of the job with the same settings; see `JobMatcher.describe`."""
        if (known := self.get(job)) is not None:
            if not (is_typed and self.matcher.list_changes(job, known, is_typed)):
                return known
            # An option file has changed.
            del self._by_spelling[spelling := self.matcher.spell(job)]
            self._plan.jobs[known].spellings.remove(sorted(spelling))
        for number in () if self._are_new else self.matcher.list_similar(job):
            if not self.matcher.list_changes(job, number, is_typed):
                return self._record(job, number)
        return None

    def assign(self, jobs: Sequence[Overrides], typed: Collection[Overrides]) -> Work:
        """Give all jobs a folder; those in `typed` come from a full command.

        Raises:
            ConfigError: The code of a job's run has changed.
        """
        listed = {at for at, job in enumerate(jobs) if self.get(job) is not None}
        duplicates, lines = find_duplicate_jobs(jobs, listed, self._sweep.compose_job)
        distinct = [(at, job) for at, job in enumerate(jobs) if at not in duplicates]
        stale = self.resolve_stale_runs({self.find(job, job in typed) for _, job in distinct})
        # A job that has left nothing but its error gives its number back.
        files = (path for path in self._sweep.folder.glob("*/*") if path.name in (ORIGIN, SUMMARY))
        folders = (path.parent.name for path in files)
        used = {*self._plan.jobs, *(int(name) for name in folders if name.isdecimal())}
        free = (
            x for x in count(len(jobs)) if x not in used and not self.matcher.locate(x).exists()
        )
        for at, job in distinct:
            # An earlier one of the new jobs may have its settings.
            if self.get(job) is not None or self.find(job, job in typed) is not None:
                continue
            if (number := self._find_shorter_run(job, job in typed)) is None:
                number = next(free) if at in used else at
                self._plan.jobs[number] = PlannedJob([*job])
                self.matcher.add(number)
            else:
                self._move_to_copy(number, copy := next(free), job)
                stale += [copy] * (number in stale)
                used.add(copy)
            used.add(self._record(job, number))
            self.changed.add(number)
        numbers = list[int]()
        for at, job in enumerate(jobs):
            original = self.matcher.spell(jobs[duplicates.get(at, at)])
            numbers.append(self._record(job, self._by_spelling[original]))
        for number, job in dict(zip(numbers, jobs, strict=True)).items():
            self._update_job(number, job, job in typed)
        return self._list_work(numbers, stale, lines)

    def resolve_stale_runs(self, numbers: Collection[int | None]) -> list[int]:
        """Apply the user's choice to the runs of edited code, and return their numbers."""
        folders = [run.folder for number, run in self.matcher.runs.items() if number in numbers]
        stale = [int(folder.name) for folder in self._sweep.resolve_stale_runs(folders)]
        if stale and self._sweep.reruns_stale:
            self._read_folders()
        return stale

    def list_overrides(self, number: int) -> list[str]:
        """Return the overrides with which the job of a folder is launched."""
        stored = None if number in self._typed else number
        return self.matcher.complete(self._plan.jobs[number].overrides, stored)

    def _record(self, job: Overrides, number: int) -> int:
        if (spelling := self.matcher.spell(job)) not in self._by_spelling:
            self._by_spelling[spelling] = number
            self._plan.jobs[number].spellings.append(sorted(spelling))
        return number

    def _find_shorter_run(self, job: Overrides, is_typed: bool) -> int | None:
        """Return the longest run with which a job would begin, to the last bit."""
        matcher = self.matcher
        rounds = dict[int, int]()
        for number in {*matcher.list_similar(job)} & matcher.runs.keys() if matcher.runs else ():
            run = matcher.runs[number]
            new = matcher.describe(job, number, is_typed)
            if not (new and (old := matcher.describe_stored(number))):
                continue
            # A run that an edited option file has replaced serves no further job.
            is_usable = self._plan.jobs[number].spellings or is_typed or number in self._plan.kept
            is_stale = self._sweep.cfg.checkpoint.strict and list_edited_files(run.folder)
            if not is_usable or is_stale or number in self.extended or is_folder_locked(run.folder):
                continue
            if all(map(is_end, matcher.list_changes(job, number, is_typed))):
                rounds[number] = run.count_shared_rounds(old.job.cfg, new.job.cfg)
        return max(filter(rounds.get, sorted(rounds)), key=rounds.__getitem__, default=None)

    def _move_to_copy(self, number: int, copy: int, longer: Overrides) -> None:
        """Give a run's job a copy of its folder, and the folder to a longer job."""
        plan = self._plan
        folder = self.matcher.locate(number)
        job = plan.jobs[number]
        delete_folder(draft := folder.with_name(f"{DRAFT_PREFIX}{copy}"))
        # The trackers' runs continue with the folder.
        shutil.copytree(folder, draft, ignore=shutil.ignore_patterns(*TRACKER_FILES))
        draft.rename(self.matcher.locate(copy))
        # Until the plan is saved, the shorter job would finish again from its checkpoint.
        delete_file(folder / SUMMARY)
        overrides = [*(one for one in job.overrides if not is_end(one)), *filter(is_end, longer)]
        ends = [*filter(is_end, job.overrides)]
        plan.jobs[copy], plan.jobs[number] = job, PlannedJob(overrides, [], {**job.defaults}, ends)
        plan.kept = [copy if one == number else one for one in plan.kept]
        self._by_spelling |= dict.fromkeys(map(frozenset, job.spellings), copy)
        self.matcher.add(copy)
        self.extended.add(number)

    def _update_job(self, number: int, job: Overrides, is_typed: bool) -> None:
        """Give the job of a folder the latest values of the keys that may change."""
        planned, counts = self._plan.jobs[number], self.matcher.counts
        spell = self.matcher.spell_family
        if is_typed and spell(job) == spell(planned.overrides):
            self._typed.add(number)
        free = [one for one in job if not counts(one)]
        if {*free} != {one for one in planned.overrides if not counts(one)}:
            planned.overrides = [*filter(counts, planned.overrides), *free]
            self.changed.add(number)

    def _list_work(self, numbers: list[int], stale: list[int], lines: list[str]) -> Work:
        checks, pending, kinds = dict[str, int](), list[int](), Counter[str]()
        for number in dict.fromkeys(numbers):
            run, is_finished = self.matcher.runs.get(number), self.matcher.is_finished(number)
            if run and is_finished and number not in self.changed and number not in stale:
                checks.setdefault(repr((run.origin.config["dataset"], run.origin.files)), number)
            else:
                pending.append(number)
            started = "extends" if number in self.extended else "continues" if run else "adds"
            kinds["reuses" if is_finished else started] += 1
        if self._had_jobs:
            counts = "adds {adds}, reuses {reuses} and extends {extends}".format_map(kinds)
            more = f", and continues {kinds['continues']}" * bool(kinds["continues"])
            there = f"{kinds['reuses']} of {kinds.total()} runs are in {self._sweep.folder} already"
            lines = [*lines, f"{there}; this command {counts}{more}"]
            lines += self._describe_edited_options({*numbers} - self._typed)
        return Work(numbers, [*checks.values()], pending, lines)

    def _describe_edited_options(self, numbers: Collection[int]) -> Iterator[str]:
        """Yield a message on each config file that has changed since one of the runs read it."""
        files = locate_option_files(places := self._sweep.loader.places)
        edited = dict[str, StoredRun]()
        for run in filter(None, map(self.matcher.runs.get, sorted(numbers))):
            options = run.origin.options.items()
            edited |= {f"{x}.yaml": run for x, text in options if files.read_own(x) != text}
        for path, run in edited.items():
            present = read_stated_settings(run.origin.overrides, places, run.final["K"])
            if present and (changes := list_differences(run.stated, present)):
                yield (
                    f"{path} has changed ({join_differences(changes)}): jobs that have started keep"
                    " their settings, and the others read the present file. To run all jobs with"
                    f" it, give the whole command with hydra.sweep.dir={self._sweep.folder}; or"
                    " undo the edit"
                )


def choose_intervals(sweep: Sweep, plan: Plan, jobs: Sequence[Overrides]) -> None:
    """Give each new length the evaluations of the longest earlier one that it may extend."""

    def select_others(job: Overrides) -> Spelling:
        keys = {one.lstrip("+"): override_key(one) for one in job if not is_end(one)}
        ignored = "seed", "device"
        return frozenset(
            x for x, key in keys.items() if not (key in ignored or has_role(key, Role.FREE))
        )

    def count_rounds(job: Overrides, length: str) -> int:
        others = [one for one in job if override_key(one) not in LENGTH_KEYS]
        cfg = sweep.compose_job([*others, *length.split()])
        return rounds if cfg and type(rounds := select_value(cfg, "rounds")) is int else 0

    earlier = dict[Spelling, set[str]]()
    for one in plan.jobs.values():
        earlier.setdefault(select_others(one.overrides), set()).add(format_length(one.overrides))
    for length in filter(None, set[str]().union(*earlier.values())):
        plan.intervals.setdefault(length, length)
    for job in jobs if earlier else ():
        lengths = earlier.get(select_others(job))
        if lengths and (length := format_length(job)) and length not in plan.intervals:
            own, bases = count_rounds(job, length), {0: length}
            for one in sorted(lengths):
                base = plan.intervals.get(one, one)
                limit = max(_FEW_ROUNDS, _MAX_GROWTH * count_rounds(job, base))
                if 0 < (rounds := count_rounds(job, one)) <= own <= limit:
                    bases[rounds] = base
            plan.intervals[length] = bases[max(bases)]
    for length in filter(None, map(format_length, jobs)):
        plan.intervals.setdefault(length, length)
