"""Give each key of a grid sweep to the swept options that have it."""

import re
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.libraries import import_libraries_and_freeze_gc
from fedlocal.cli.sweep_jobs import Job
from fedlocal.config.composer import compose_run, read_notes
from fedlocal.config.errors import COMPOSITION_ERRORS, ConfigError
from fedlocal.config.known_keys import BUILTIN_TARGET_PREFIXES, read_top_level_names
from fedlocal.config.overrides import flatten_unresolved, list_overrides, override_key
from fedlocal.config.per_strategy import (
    parse_strategy_setting,
    select_strategy_overrides,
)
from fedlocal.utils.escaping import is_number
from fedlocal.utils.run_warnings import silence_warnings
from fedlocal.utils.spelling import to_stored_spelling

# The overrides of a job that decide which keys it has.
Options = tuple[str, ...]
# An override of a nested key without a `+` or `~`, as in `model.hidden=8`.
_NESTED = re.compile(r"(?!hydra\.|per_strategy\.)(\w+@)?\w+(\.\w+)+=")
_TARGET = re.compile(r"\+{0,2}(\w+)(\.own)?\._target_=")


@dataclass
class _JobKeys:
    """The config keys of the sweep jobs that share one combination of group options.

    An example of a combination is `strategy=fedprox model=cnn`.

    Attributes:
        known: All keys that these jobs have.
        given: The keys that their overrides set.
        missing: The keys that the command or the experiment sets, and that they do not have.
        error: The reason why the jobs cannot be composed, even without the missing keys.
    """

    known: set[str] = field(default_factory=set)
    given: set[str] = field(default_factory=set)
    missing: set[str] = field(default_factory=set)
    error: Exception | None = None

    def has(self, key: str) -> bool:
        """Return whether the jobs have a key."""
        return key not in self.missing and (key in self.given or key in self.known)


def may_select_config_group_option(override: str) -> bool:
    """Return whether an override may select a config group's option or a `_target_`.

    Such an override, like `strategy=fedprox`, decides which keys a job has. Since users can add
    groups, every undotted key with a non-numeric value counts.
    """
    key, _, value = override.partition("=")
    return key.endswith("._target_") or ("." not in key.partition("@")[0] and not is_number(value))


def drop_target_from_builtin_jobs(jobs: Sequence[list[str]]) -> list[list[str]]:
    """Give the `_target_` of a swept group only to its option `own`; return the distinct jobs.

    Otherwise the same object would run under several names.

    Raises:
        ValueError: No job chooses `own`.

    >>> target = "loss._target_=mine.f"
    >>> drop_target_from_builtin_jobs([["loss=mse", target], ["loss=own", target]])
    [['loss=mse'], ['loss=own', 'loss._target_=mine.f']]
    """
    overrides = dict.fromkeys(one for job in jobs for one in job)
    # The choices of `own` that admit each target. A run may have several metrics, as a list.
    admitted = dict[str, set[str]]()
    for target, found in ((one, _TARGET.match(one)) for one in overrides):
        choices = [one for one in overrides if found and one.startswith(f"{found[1]}=")]
        if found and found[1] in read_top_level_names()[1] and len(choices) > 1:
            admitted[target] = {one for one in choices if re.search(r"\bown\b", one)}
            if not admitted[target]:
                options = ",".join(sorted(one.partition("=")[2] for one in choices))
                raise ValueError(
                    f"{target} would replace each of {found[1]}={options}; write"
                    f" {found[1]}={options},{target.partition('=')[2]}"
                )
    routed = (
        tuple(one for one in job if one not in admitted or not admitted[one].isdisjoint(job))
        for job in jobs
    )
    return [[*job] for job in dict.fromkeys(routed)] if admitted else [*jobs]


class SweepOverrideRouter:
    """Passes each override of a grid sweep only to the jobs whose configuration has its key.

    With `strategy=fedavg,fedprox strategy.mu=0.1`, for example, `strategy.mu` is removed from the
    FedAvg job, where Hydra would reject it.
    """

    def __init__(self, sweep: DictConfig, planned: Sequence[Job], typed: Collection[str]) -> None:
        """Create a router for one sweep.

        Args:
            sweep: Configuration of the sweep.
            planned: A job for each combination of options in the experiment's own grid, with the
                keys of that grid that the user has not typed.
            typed: The keys on the command line.
        """
        self._places = list_overrides(sweep, "hydra")
        self._experiment_jobs = planned
        self._command_line_keys = typed
        launcher = sweep.hydra.launcher
        is_parallel = ".fedlocal_" in launcher._target_ and launcher.n_jobs != 1
        self._forks = is_parallel and sys.platform == "linux"
        self._inspected: dict[tuple[str, ...], _JobKeys] = {}

    def route(self, jobs: Sequence[list[str]]) -> tuple[list[list[str]], list[str]]:
        """Remove from each job the keys that its options lack; return (distinct jobs, messages).

        A key that no job has stays, so that composing the jobs reports it.

        Raises:
            ConfigError: An option has a key under a longer name or another path.
        """
        selectors = {*filter(may_select_config_group_option, {one for job in jobs for one in job})}
        chosen = [tuple(one for one in job if one in selectors) for job in jobs]
        examples: dict[Options, Job] = {}
        for options, job in zip(chosen, jobs, strict=True):
            examples.setdefault(options, job)
        if not self._needs_routing(examples):
            return [*jobs], []
        keys_by_options = {options: self._inspect_keys(job) for options, job in examples.items()}
        missing = sorted({key for keys in keys_by_options.values() for key in keys.missing})
        lines = {
            key: line
            for key in missing
            if (line := self._explain_dropped_key(key, keys_by_options))
        }
        dropped = {options: one.missing & lines.keys() for options, one in keys_by_options.items()}
        # With its sign, the key of a `+` or `~` is never dropped.
        routed = dict.fromkeys(
            tuple(one for one in job if one.partition("=")[0] not in dropped[options])
            for options, job in zip(chosen, jobs, strict=True)
        )
        return [[*job] for job in routed], [*lines.values()]

    def _needs_routing(self, examples: dict[Options, Job]) -> bool:
        """Return whether a swept option lacks an overridden key.

        `examples` has one job per combination of options. Each option is composed only once,
        since composing all combinations would delay the first job.
        """
        if len(examples) < 2 and not any(map(_NESTED.match, next(iter(self._experiment_jobs), ()))):
            return False
        seen = set[str]()
        for options, job in examples.items():
            if not seen.issuperset(options):
                if self._inspect_keys(job).missing:
                    return True
                seen.update(options)
        return False

    def _explain_dropped_key(self, key: str, keys_by_options: dict[Options, _JobKeys]) -> str:
        """Return a message that names the options without a key; "" if the key must stay."""
        holders = {options: keys for options, keys in keys_by_options.items() if keys.has(key)}
        lacking = {
            options: keys for options, keys in keys_by_options.items() if key in keys.missing
        }
        if not holders:
            # A misspelled option may be the one with the key.
            for error in (keys.error for keys in keys_by_options.values() if keys.error):
                raise error
            return self._explain_dropped_experiment_key(key, lacking)
        names = dict[str, None]()
        for options, keys in lacking.items():
            nearest = _find_nearest_options(options, holders)
            name = _format_differing_options(options, nearest[0])
            shared = set[str].intersection(*(holders[one].known for one in nearest))
            _reject_dropping_key_with_synonym(
                key, name, keys.known - shared - keys.given - keys.missing
            )
            names[name] = None
        return f"{key} goes only to the options that have it, and not to {', '.join(names)}"

    def _explain_dropped_experiment_key(self, key: str, lacking: Iterable[Options]) -> str:
        """Return a message on an experiment's key that only a replaced option has; else "".

        `lacking` lists the combinations of options that do not have the key.
        """
        if key in self._command_line_keys:
            return ""
        for job in self._experiment_jobs:
            if key in map(override_key, job) and self._inspect_keys(job).has(key):
                differences = [one for options in lacking for one in options if one not in job]
                same_group = [
                    one
                    for one in differences
                    if override_key(one) == key.rpartition("@")[2].partition(".")[0]
                ]
                names = ", ".join(dict.fromkeys(same_group or differences))
                return f"the experiment's {key} is dropped, because it is no key of {names}"
        return ""

    def _inspect_keys(self, job: Job) -> _JobKeys:
        """Return which keys a job has and lacks, or its composition error; cached per job."""
        if (*job,) not in self._inspected:
            try:
                self._inspected[(*job,)] = self._read_keys(job)
            except COMPOSITION_ERRORS as error:
                self._inspected[(*job,)] = _JobKeys(error=error)
        return self._inspected[(*job,)]

    def _read_keys(self, job: Job) -> _JobKeys:
        """Compose a job to find which keys it has, sets and lacks."""
        strategies = [one.partition("=")[2] for one in job if one.startswith("strategy=")]
        if strategies:
            job = select_strategy_overrides(job, strategies[-1])
        missing = list[str]()
        with silence_warnings():
            cfg = compose_run([*self._places, *job], missing)
        settings = flatten_unresolved(cfg)
        dropped = [key for key, is_checked in read_notes(cfg.hydra).dropped.items() if is_checked]
        keys = _JobKeys(
            known={*settings},
            given={
                setting.key if (setting := parse_strategy_setting(one)) else override_key(one)
                for one in job
            },
            missing={*map(override_key, missing), *dropped},
        )
        nested_keys = {override_key(one) for one in job if _NESTED.match(one)}
        nested_keys = {key for key in nested_keys | keys.missing if not key.endswith("_")}
        for group in {key.rpartition(".")[0] for key in nested_keys}:
            if not str(settings.get(f"{group}._target_", BUILTIN_TARGET_PREFIXES[0])).startswith(
                BUILTIN_TARGET_PREFIXES
            ):
                group_keys = {key for key in nested_keys if key.rpartition(".")[0] == group}
                self._apply_signature(keys, cfg, group, group_keys)
        return keys

    def _apply_signature(
        self, keys: _JobKeys, cfg: DictConfig, group: str, group_keys: set[str]
    ) -> None:
        """Update `keys` in place from the signature of the user's `_target_` in a group.

        `group_keys` has the dotted keys that the job or its experiment sets in that group.
        """
        import_libraries_and_freeze_gc()
        read = partial(_list_target_parameter_keys, cfg, group, group_keys)
        accepted = _call_in_subprocess(read) if self._forks else read()
        if accepted is not None:
            keys.known |= accepted
            keys.missing = (keys.missing | group_keys) - accepted


def _list_target_parameter_keys(
    cfg: DictConfig, group: str, given_keys: set[str]
) -> set[str] | None:
    """Return the parameters of a config group's `_target_`, as keys like "model.width".

    A target with `**kwargs` also accepts all of `given_keys`, the dotted keys that the job sets in
    this group. The result is None if the target cannot be imported.
    """
    # It imports torch.
    from fedlocal.config.type_checks import list_accepted_keys

    names = [key.rpartition(".")[2] for key in given_keys]
    try:
        accepted = list_accepted_keys(group, OmegaConf.select(cfg, group), names)
    except COMPOSITION_ERRORS:
        # The job reports it.
        return None
    return {f"{group}.{name}" for name in accepted}


def _call_in_subprocess(read_keys: Callable[[], set[str] | None]) -> set[str] | None:
    """Return the result of calling `read_keys` in a child process; None if that process dies.

    `read_keys` imports user code, which may initialize CUDA. If that happened in this process, the
    jobs that are forked from it later could not use the GPU.
    """
    from fedlocal.cli.processes import run_in_processes

    return run_in_processes([lambda _: read_keys()], 1, lambda *_: None, assigns_gpus=False)[0]


def _find_nearest_options(options: Options, others: Iterable[Options]) -> list[Options]:
    """Return the combinations among `others` that differ from `options` in the fewest groups.

    A combination is a tuple of config group choices, such as ("strategy=fedavg", "model=cnn").
    """
    distances = {other: len({*options} - {*other}) for other in others}
    least = min(distances.values())
    return [other for other, distance in distances.items() if distance == least]


def _format_differing_options(options: Options, other: Options) -> str:
    """Return the overrides of `options` that `other` lacks, separated by spaces."""
    return " ".join(one for one in options if one not in other)


def _reject_dropping_key_with_synonym(key: str, option: str, unset_keys: Iterable[str]) -> None:
    """Raise ConfigError if a sweep would drop `key` from jobs that have it under another name.

    For example, a strategy may have `local_momentum` in place of `momentum`. Silently dropping the
    override would make the comparison unfair.

    Args:
        key: The dotted key that would be dropped.
        option: The config choice of these jobs, such as "strategy=bmuf", for the message.
        unset_keys: Keys that are specific to the option and that no override sets. Such a key is
            similar if its last part contains the last part of `key` as whole words.
    """
    name = to_stored_spelling(key.rpartition(".")[2])
    candidates = (one for one in unset_keys if not one.endswith("_"))
    if others := sorted(x for x in candidates if f"_{name}_" in f"_{x.rpartition('.')[2]}_"):
        raise ConfigError(
            f"{option}: there is no key {key}, but there is {' and '.join(others)}, so leaving the"
            f" key out would make the comparison unequal; set {' and '.join(others)} too, or run"
            f" {option} in a second sweep with the same hydra.sweep.dir"
        )
