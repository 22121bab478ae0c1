"""Find the jobs of a plan that have the settings of a new one, however these are spelled.

A job is compared only with those that have the same digest of their settings, so the time grows
linearly with the stored runs.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.cli.sweeps.keys import read_own_defaults
from fedlocal.cli.sweeps.sweep import Overrides, Sweep
from fedlocal.jobs.provenance import TARGET, has_rounds, is_same_setting, load_origin
from fedlocal.jobs.stored_settings import END_KEYS, StoredRun, locate_stored_run, resolve_settings
from fedlocal.report.plan import Plan, format_length
from fedlocal.settings.compose import ComposedConfig, read_composed_config
from fedlocal.settings.known_keys import Role, has_role
from fedlocal.settings.overrides import (
    INTERVAL_OF_KEY,
    is_under_any_key,
    override_key,
    quote_for_hydra,
)
from fedlocal.settings.per_strategy import get_setting_key
from fedlocal.settings.unused_settings import find_unused_lr_and_step_settings
from fedlocal.utils.files.run_layout import ERROR, ORIGIN, SUMMARY
from fedlocal.utils.flat_config import flatten, is_non_cpu_device_setting

# A single run may change these at a resume, but a job with another value has another result.
_RESULT_KEYS = (*END_KEYS, "checkpoint.best", "checkpoint.mode", "scoring")

# Overrides or settings, in any order.
Spelling = frozenset[str]


class JobSettings(NamedTuple):
    """A composed job.

    Attributes:
        job: Its configuration.
        values: Its settings by dotted key, without those that it does not read.
        defaults: The part of `values` that comes from the signature of a user's function.
    """

    job: ComposedConfig
    values: dict[str, Any]
    defaults: dict[str, Any]


class JobMatcher:
    """Compares jobs with those of a plan, as their folders are at its creation.

    Attributes:
        runs: The runs that have started, by their numbers.
    """

    def __init__(self, sweep: Sweep, plan: Plan) -> None:
        self._sweep, self._plan = sweep, plan
        axes = [(key, texts) for block in plan.blocks for key, texts in block.values.items()]
        self._swept = {get_setting_key(key) for key, texts in axes if texts[1:]}
        self._nested = {get_setting_key(key) for key, _ in axes if "." in key}
        self.counts, self._describe = cache(self._counts), cache(self._describe_job)
        self._read_defaults = cache(partial(read_own_defaults, sweep))
        self.runs = dict[int, StoredRun]()
        self._by_family = dict[Spelling, list[int]]()
        # The seed None stands for the jobs without a run.
        self._by_seed = dict[object, list[int]]()
        self._digests = dict[object, tuple[set[str], dict[Spelling, list[int]]]]()
        for number in plan.jobs:
            self.add(number)

    def add(self, number: int) -> None:
        """Let later jobs find that of a folder."""
        # Its job says what is damaged.
        with suppress(ValueError):
            if (self.locate(number) / ORIGIN).is_file():
                self.runs[number] = StoredRun(self.locate(number), self._sweep.loader.places)
        job = self._plan.jobs[number]
        if number in self.runs:
            job.defaults = self._list_defaults(self.runs[number].final) | job.defaults
        family = self.spell_family(job.overrides)
        self._by_family.setdefault(family, []).append(number)
        seed = self.runs[number].final["seed"] if number in self.runs else None
        self._by_seed.setdefault(seed, []).append(number)
        if seed in self._digests and (settings := self.describe_stored(number)):
            open_keys, numbers = self._digests[seed]
            numbers.setdefault(_digest(settings.values, open_keys), []).append(number)

    def locate(self, number: int) -> Path:
        return self._sweep.folder / str(number)

    def is_finished(self, number: int) -> bool:
        """Return whether the job of a folder has a result."""
        return (self.locate(number) / SUMMARY).exists()

    def _counts(self, override: str) -> bool:
        """Return whether an override, or a key, tells two jobs apart."""
        key, value = get_setting_key(override), override.partition("=")[2]
        if key in self._swept or is_under_any_key(key, _RESULT_KEYS):
            return True
        return not (has_role(key, Role.FREE) or (value and is_non_cpu_device_setting(key, value)))

    def spell(self, job: Overrides) -> Spelling:
        """Return the overrides of a job that count."""
        return frozenset(one.lstrip("+") for one in job if self.counts(one))

    def spell_family(self, job: Overrides) -> Spelling:
        """Return those of them that do not say where it ends."""
        return self.spell([one for one in job if not is_end(one)])

    def identify(self, job: Overrides) -> Spelling:
        """Return a value that is equal for the jobs with the same settings."""
        if (settings := self._describe((*job,))) is None:
            return self.spell(job)
        # A reference may have another value in the job's other seeds and candidates.
        references = self.spell([one for one in job if "${" in one])
        return references | _format(
            {k: one for k, one in settings.values.items() if self.counts(k)}
        )

    def complete(self, job: Overrides, stored: int | None) -> list[str]:
        """Add a job's interval of evaluations, and the option files as a stored run read them."""
        added = list[str]()
        if (base := self._plan.intervals.get(length := format_length(job), length)) != length:
            added.append(f"+{INTERVAL_OF_KEY}={quote_for_hydra(base)}")
        # A job that has failed reads the repaired files.
        if stored in self.runs and not (self.runs[stored].folder / ERROR).exists():
            added.append(locate_stored_run(self.runs[stored].folder))
        return [*job, *added]

    def describe(self, job: Overrides, number: int, is_typed: bool) -> JobSettings | None:
        """Compose a job as it would run in a folder; None if it is invalid.

        The jobs of a full command are `is_typed`: they mean what the option files say now.
        """
        is_family = self.spell_family(job) == self.spell_family(self._plan.jobs[number].overrides)
        keeps_files = is_family and not is_typed and number in self.runs
        return self._describe((*job,), number) if keeps_files else self._describe((*job,))

    def describe_stored(self, number: int) -> JobSettings | None:
        """Compose the job of a folder, and note the defaults that it takes in the plan."""
        job = self._plan.jobs[number]
        settings = self.describe(job.overrides, number, is_typed=False)
        job.defaults = (settings.defaults if settings else {}) | job.defaults
        return settings

    def _describe_job(self, job: tuple[str, ...], stored: int | None = None) -> JobSettings | None:
        if (cfg := self._sweep.compose_job(self.complete(job, stored))) is None:
            return None
        defaults = self._list_defaults(values := resolve_settings(cfg, 1))
        unread = find_unused_lr_and_step_settings(cfg)
        values = {key: value for key, value in values.items() if key not in unread} | defaults
        return JobSettings(read_composed_config(cfg, cfg.hydra), values, defaults)

    def _list_defaults(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the defaults that a user's functions have for the plan's keys that a job lacks."""
        defaults = dict[str, Any]()
        for key in sorted(self._nested - values.keys()):
            group, _, name = key.rpartition(".")
            if name in (own := self._read_defaults(group, values.get(f"{group}.{TARGET}"))):
                defaults[key] = own[name]
        return defaults

    def list_similar(self, job: Overrides) -> Iterator[int]:
        """Yield the folders whose jobs may differ from a job in nothing but their end."""
        yield from filter(self._plan.jobs.get, self._by_family.get(self.spell_family(job), ()))
        if (settings := self._describe((*job,))) is not None:
            for open_keys, numbers in map(self._list_digests, (settings.values["seed"], None)):
                found = numbers.get(_digest(settings.values, open_keys), ())
                yield from filter(self._plan.jobs.get, found)

    def _list_digests(self, seed: object) -> tuple[set[str], dict[Spelling, list[int]]]:
        """Return the keys that the builds of a seed's runs filled in, and the runs by digest."""
        if seed not in self._digests:
            values, open_keys = dict[int, Mapping[str, Any]](), set[str]()
            for number in filter(self._plan.jobs.get, self._by_seed.get(seed, ())):
                settings, run = self.describe_stored(number), self.runs.get(number)
                values[number] = own = settings.values if settings else run.final if run else {}
                if run and settings:
                    final = settings.defaults | run.final
                    open_keys |= {x for x in own if x not in final or final[x] != own[x]}
                    open_keys |= {x for x in final if x not in own and "." in x}
            self._digests[seed] = open_keys, {}
            for number, own in values.items():
                self._digests[seed][1].setdefault(_digest(own, open_keys), []).append(number)
        return self._digests[seed]

    def list_changes(self, job: Overrides, number: int, is_typed: bool) -> list[str]:
        """Return the keys that count, and in which a job differs from that of a folder."""
        planned, run = self._plan.jobs[number], self.runs.get(number)
        # A run that is being extended may still have the shorter job's settings.
        is_between = planned.continues is not None and not self.is_finished(number)
        if run and (is_between or not has_rounds(run.folder)):
            run = None
        new = self.describe(job, number, is_typed)
        is_family = self.spell_family(job) == self.spell_family(planned.overrides)
        if new is None or (is_family and run is None):
            # The job reports its error, or starts again after a repair of its files.
            return sorted(map(override_key, self.spell(job) ^ self.spell(planned.overrides)))
        old = self.describe_stored(number)
        if run is not None:
            changes = run.list_changes(new.job, resolve_settings(new.job.cfg, run.final["K"]))
            own = planned.defaults | run.final
        else:
            own = old.values if old else {}
            changes = [*own | new.values]
        same = {
            x for x in own.keys() & new.values.keys() if is_same_setting(x, own[x], new.values[x])
        }
        return [key for key in changes if self.counts(key) and key not in same]

    def describe_difference(self, numbers: Sequence[int]) -> str:
        """Say where finished runs differ although their jobs do not, as after an edited file."""
        stored = {one: flatten(load_origin(self.locate(one)).config) for one in numbers}
        keys = {key for one in stored.values() for key in one if self.counts(key)}
        for key in sorted(x for x in keys if not is_under_any_key(x, ("seed", *self._plan.tuned))):
            if len({_format({key: one.get(key)}) for one in stored.values()}) == 1:
                continue
            jobs = filter(None, (self._describe((*self._plan.jobs[x].overrides,)) for x in numbers))
            first, *others = [one.values.get(key) for one in jobs] or [None]
            odd = [x for x in numbers if not is_same_setting(key, stored[x].get(key), first)]
            # If no run has the stated value, the build has filled it in.
            if all(one == first for one in others) and 0 < len(odd) < len(numbers):
                names = ", ".join(str(self.locate(one)) for one in odd)
                return (
                    f"{key} is not {first} in {names}; undo the edit, or give the whole command"
                    f" with hydra.sweep.dir={self._sweep.folder}"
                )
        return ""


def is_end(override: str) -> bool:
    """Return whether an override, or a key, says where a run ends."""
    return is_under_any_key(get_setting_key(override), END_KEYS)


def _digest(values: Mapping[str, Any], open_keys: Collection[str]) -> Spelling:
    """Return the settings that are equal in all spellings of a job, and in all of its lengths."""
    keys = (key for key in values if not (key in open_keys or has_role(key, Role.FREE)))
    return _format({x: values[x] for x in keys if x != "device" and not x.endswith(TARGET)})


def _format(values: Mapping[str, Any]) -> Spelling:
    """Return settings as texts in which 1 and 1.0 are equal."""
    return frozenset(f"{key}={value!r}".removesuffix(".0") for key, value in values.items())
