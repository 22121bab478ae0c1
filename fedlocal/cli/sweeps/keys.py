"""List the jobs of a grid sweep, each with the keys that its options have.

With `strategy=fedavg,fedprox strategy.mu=0.1`, FedAvg's job loses `strategy.mu`.
"""

import json
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import product
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.failures import COMMAND_WARNINGS
from fedlocal.cli.hydra_job import import_libraries_and_freeze_gc
from fedlocal.cli.sweeps.sweep import Composer, Overrides, Sweep
from fedlocal.cli.sweeps.values import list_values
from fedlocal.report.plan import Block
from fedlocal.settings.composer import compose_run, read_notes
from fedlocal.settings.errors import COMPOSITION_ERRORS, ConfigError
from fedlocal.settings.known_keys import is_builtin_target, read_top_level_names
from fedlocal.settings.option_files import shares_hold_out
from fedlocal.settings.overrides import (
    flatten_unresolved,
    override_key,
    select_value,
)
from fedlocal.settings.per_strategy import (
    describe_unused_setting,
    parse_strategy_setting,
    select_own_overrides,
)
from fedlocal.settings.targets import instantiate_group, locate_target
from fedlocal.settings.unused_settings import (
    INDIRECT_TOP_LEVEL_KEYS,
    find_unused_lr_and_step_settings,
)
from fedlocal.utils.files.run_layout import STORED_CONF
from fedlocal.utils.run_warnings import LOG_CATEGORY, silence_warnings
from fedlocal.utils.spelling import to_stored_spelling
from fedlocal.utils.text import is_number
from fedlocal.utils.user_code import read_signature

# The overrides of a job that decide which keys it has.
Options = tuple[str, ...]
# An override of a nested key without a `+` or `~`, as in `model.hidden=8`.
_NESTED = re.compile(r"(?!hydra\.|per_strategy\.)(\w+@)?\w+(\.\w+)+=")
_TARGET = re.compile(r"\+{0,2}(\w+)(\.own)?\._target_=")
_CLIENTS, _METRIC = "evaluate.clients", "goal.metric"
_CLIENT_ACCURACY = "client_accuracy_mean"
# The overrides that choose a method, and so whether it is personalized.
_METHOD_KEYS = (
    "strategy", "strategy._target_", "companion", "mixing", "experiment", "model.personal",
    "model.buffers",
)  # fmt: skip

# Settings that decide which keys a strategy reads.
STRATEGY_KEYS = ("strategy", "period", "rate", "rounds", "experiment")
# Defaults that an override can state.
_PLAIN = bool | int | float | str | tuple | None


@dataclass
class _JobKeys:
    """The keys of the jobs that share their options, such as `strategy=fedprox model=cnn`.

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


def list_jobs(sweep: Sweep, block: Block) -> tuple[list[list[str]], list[str]]:
    """Return the overrides of a grid's jobs, with their baselines; and messages for the user."""
    jobs = drop_target_from_builtin_jobs([*_combine(block.values)])
    jobs, notes = _drop_missing_keys(jobs, sweep, block)
    if has_baselines := sweep.cfg.get("baselines") is True:
        # It imports torch.
        from fedlocal.cli.sweeps.baselines import add_baselines

        jobs = [[one for one in job if one.lower() != "baselines=true"] for job in jobs]
        jobs, more = add_baselines(jobs, sweep.cfg, sweep.compose_job)
        notes += more
    given = dict.fromkeys(one for job in jobs for one in job)
    jobs = [[*job] for job in dict.fromkeys((*select_own_overrides(job),) for job in jobs)]
    used = {one for job in jobs for one in job}
    unused = filter(None, (parse_strategy_setting(one) for one in given if one not in used))
    warnings = dict.fromkeys(map(describe_unused_setting, unused), LOG_CATEGORY)
    COMMAND_WARNINGS.extend(warnings)
    if not has_baselines and shares_hold_out(sweep.folder / STORED_CONF):
        added = _share_hold_out(jobs, sweep)
        jobs = [[*job, *added] for job in jobs]
    return jobs, [*notes, *warnings]


def _combine(values: Mapping[str, Sequence[str | None]]) -> Iterator[list[str]]:
    axes = ([one and f"{key}={one}" for one in texts] for key, texts in values.items())
    return ([*filter(None, job)] for job in product(*axes))


def list_option_jobs(block: Block) -> Iterator[list[str]]:
    """Yield a job for each combination of a grid's options, without the keys of these options."""
    values = {
        key: texts if any(_may_select_option(f"{key}={one}") for one in texts if one) else texts[:1]
        for key, texts in block.values.items()
        if not _NESTED.match(f"{key}=") or key.endswith("._target_") or key.startswith("goal.")
    }
    return map(select_own_overrides, drop_target_from_builtin_jobs([*_combine(values)]))


def uses_setting(sweep: Sweep, block: Block, override: str) -> bool:
    """Return whether an override would reach a job of a grid."""
    jobs = list_option_jobs(block)
    if setting := parse_strategy_setting(override):
        configs = filter(None, map(sweep.compose_job, jobs))
        return any(cfg.hydra.runtime.choices.strategy == setting.strategy for cfg in configs)
    key = override_key(override)
    if not _NESTED.match(override) or key.endswith("._target_"):
        return True
    return any(_inspect_job(sweep, [*job, override]).has(key) for job in jobs)


def read_job_value(sweep: Sweep, cfg: DictConfig, key: str) -> Any:
    """Return a job's option of a group, or its value of a key, also if that is a default."""
    group, _, name = key.rpartition(".")
    value = cfg.hydra.runtime.choices.get(key) or select_value(cfg, key)
    if value is None and group:
        return read_own_defaults(sweep, group, select_value(cfg, f"{group}._target_")).get(name)
    return value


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
    # A job may leave its option unstated.
    stating = Counter(override_key(one) for job in jobs for one in job)
    # The choices of `own` that admit each target. A run may have several metrics, as a list.
    admitted = dict[str, set[str]]()
    for target, found in ((one, _TARGET.match(one)) for one in overrides):
        choices = [one for one in overrides if found and one.startswith(f"{found[1]}=")]
        is_swept = found and (choices[1:] or 0 < stating[found[1]] < len(jobs))
        if found and found[1] in read_top_level_names()[1] and is_swept:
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


def _drop_missing_keys(
    jobs: Sequence[list[str]], sweep: Sweep, block: Block
) -> tuple[list[list[str]], list[str]]:
    """Remove from each job the keys that its options lack; return the distinct jobs, and messages.

    A key that no job has stays, so that composing the jobs reports it.

    Raises:
        ConfigError: An option has a key under a longer name or another path.
    """
    inspect = cache(partial(_inspect_job, sweep))
    selectors = {*filter(_may_select_option, {one for job in jobs for one in job})}
    chosen = [tuple(one for one in job if one in selectors) for job in jobs]
    # The longest job leaves no key unstated.
    examples = dict[Options, Options]()
    for options, job in zip(chosen, jobs, strict=True):
        if options not in examples or len(job) > len(examples[options]):
            examples[options] = (*job,)
    # Composing all combinations would delay the first job, so one job stands for each option.
    firsts = {one: job for options, job in reversed(examples.items()) for one in options}
    firsts[""] = next(iter(examples.values()))
    planned = _list_planned_jobs(sweep, block)
    is_plain = len(examples) < 2 and not any(map(_NESTED.match, planned[0]))
    if is_plain or not any(inspect(job).missing for job in firsts.values()):
        return [*jobs], []
    keys = {options: inspect(job) for options, job in examples.items()}
    lines = dict[str, str]()
    for key in sorted({key for one in keys.values() for key in one.missing}):
        lacking = [options for options in keys if key in keys[options].missing]
        if holders := [options for options in keys if keys[options].has(key)]:
            names = dict.fromkeys(_name_lacking_option(key, one, holders, keys) for one in lacking)
            lines[key] = (
                f"{key} goes only to the options that have it, and not to {', '.join(names)}"
            )
            continue
        # A misspelled option may be the one with the key.
        for error in filter(None, (one.error for one in keys.values())):
            raise error
        owners = (job for job in planned if key in map(override_key, job) and inspect(job).has(key))
        if key in block.inherited and (job := next(owners, None)):
            replacing = [one for options in lacking for one in options if one not in job]
            group = key.rpartition("@")[2].partition(".")[0]
            names = dict.fromkeys([x for x in replacing if override_key(x) == group] or replacing)
            lines[key] = (
                f"the experiment's {key} is dropped, because it is no key of {', '.join(names)}"
            )
    dropped = {options: one.missing & lines.keys() for options, one in keys.items()}
    # With its sign, the key of a `+` or `~` is never dropped.
    routed = dict.fromkeys(
        tuple(one for one in job if one.partition("=")[0] not in dropped[options])
        for options, job in zip(chosen, jobs, strict=True)
    )
    return [[*job] for job in routed], [*lines.values()]


def _may_select_option(override: str) -> bool:
    """Return whether an override may decide which keys a job has, as `strategy=fedprox` does.

    Since users can add groups, every undotted key with a non-numeric value counts.
    """
    key, _, value = override.partition("=")
    return key.endswith("._target_") or ("." not in key.partition("@")[0] and not is_number(value))


def _list_planned_jobs(sweep: Sweep, block: Block) -> list[Options]:
    """Return a job for each combination of options in the experiment's own grid."""
    values = {key: block.values[key] for key in ("experiment",) if key in block.values}
    for one in sweep.parse_grid():
        key, texts = one.get_key_element(), list_values(one)
        if any(_may_select_option(f"{key}={text}") for text in texts):
            values[key] = [*texts]
        elif key in block.inherited:
            values[key] = [texts[0]]
    return [(*job,) for job in _combine(values)]


def _name_lacking_option(
    key: str, options: Options, holders: Sequence[Options], keys: Mapping[Options, _JobKeys]
) -> str:
    """Return the choices by which `options` differ from the nearest of a key's `holders`.

    Raises:
        ConfigError: They have an unset key with a longer name, as `local_momentum` for `momentum`.
    """
    distances = {other: len({*options} - {*other}) for other in holders}
    least = min(distances.values())
    nearest = [other for other in holders if distances[other] == least]
    option = " ".join(one for one in options if one not in nearest[0]) or "the default"
    shared = set[str].intersection(*(keys[one].known for one in nearest))
    unset = keys[options].known - shared - keys[options].given - keys[options].missing
    name = to_stored_spelling(key.rpartition(".")[2])
    similar = (x for x in unset if not x.endswith("_") and f"_{name}_" in f"_{x.split('.')[-1]}_")
    if others := " and ".join(sorted(similar)):
        raise ConfigError(
            f"{option}: there is no key {key}, but there is {others}, so leaving the key out would"
            f" make the comparison unequal; set {others} too, or run {option} in a second sweep"
            " with the same hydra.sweep.dir"
        )
    return option


def _inspect_job(sweep: Sweep, job: Overrides) -> _JobKeys:
    """Compose a job to find which keys it has, sets and lacks."""
    job = select_own_overrides(job)
    missing = list[str]()
    try:
        with silence_warnings():
            cfg = compose_run([*sweep.loader.places, *job], missing)
    except COMPOSITION_ERRORS as error:
        return _JobKeys(error=error)
    settings = flatten_unresolved(cfg)
    dropped = [key for key, is_checked in read_notes(cfg.hydra).dropped.items() if is_checked]
    given = {own.key if (own := parse_strategy_setting(one)) else override_key(one) for one in job}
    keys = _JobKeys({*settings}, given, {*map(override_key, missing), *dropped})
    nested = {override_key(one) for one in job if _NESTED.match(one)} | keys.missing
    for group in {key.rpartition(".")[0] for key in nested if not key.endswith("_")}:
        if is_builtin_target(settings.get(f"{group}._target_", "fedlocal.")):
            continue
        own = {key for key in nested if key.rpartition(".")[0] == group and not key.endswith("_")}
        if (
            accepted := _inspect_user_code(sweep, partial(_list_keys, cfg, group, own))
        ) is not None:
            keys.known |= accepted
            keys.missing = (keys.missing | own) - accepted
    return keys


def _list_keys(cfg: DictConfig, group: str, given: set[str]) -> set[str]:
    """Return the dotted keys that a user's `_target_` takes; with `**kwargs`, all `given` ones."""
    from fedlocal.settings.type_checks import list_accepted_keys

    names = [key.rpartition(".")[2] for key in given]
    return {f"{group}.{x}" for x in list_accepted_keys(group, OmegaConf.select(cfg, group), names)}


def read_own_defaults(sweep: Sweep, group: str, target: str | None) -> dict[str, Any]:
    """Return the defaults in the signature of a user's `_target_`, as a configuration has them."""

    def read() -> dict[str, Any]:
        parameters = read_signature(locate_target(group, str(target))).parameters.values()
        defaults = {one.name: one.default for one in parameters if isinstance(one.default, _PLAIN)}
        return json.loads(json.dumps(defaults, default=repr))

    return (target and not is_builtin_target(target) and _inspect_user_code(sweep, read)) or {}


def _inspect_user_code[T](sweep: Sweep, read: Callable[[], T]) -> T | None:
    """Return the result of a function that imports the user's code; None if that fails.

    If the sweep forks its jobs, a child process calls it: otherwise user code that initializes
    CUDA would keep those jobs from the GPU.
    """

    def read_quietly(_: object = None) -> T | None:
        with suppress(*COMPOSITION_ERRORS):
            return read()

    import_libraries_and_freeze_gc()
    launcher = sweep.cfg.hydra.launcher
    if not (".fedlocal_" in launcher._target_ and launcher.n_jobs != 1 and sys.platform == "linux"):
        return read_quietly()
    from fedlocal.cli.sweeps.processes import run_in_processes

    return run_in_processes([read_quietly], 1, lambda *_: None, assigns_gpus=False)[0]


def find_duplicate_jobs(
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


def _share_hold_out(jobs: Sequence[Overrides], sweep: Sweep) -> list[str]:
    """Return the overrides that give all jobs the scoring of their personalized methods, if any.

    Otherwise the methods would train on different numbers of examples, and stop at targets of
    different metrics. A stated `evaluate.clients` or `goal.metric` stays as it is.
    """
    by_method = {
        tuple(one for one in job if override_key(one).split("/")[0] in _METHOD_KEYS): job
        for job in reversed(jobs)
    }
    configs = map(sweep.compose_job, by_method.values()) if len(by_method) > 1 else ()
    scores = [_find_scoring(cfg) for cfg in configs if cfg]
    holds_out, aims = ({one[at] for one in scores} for at in (0, 1))
    stated = {*map(override_key, {one for job in jobs for one in job})}
    added = list[str]()
    if holds_out == {True, None} and not any(key.endswith(_CLIENTS) for key in stated):
        added.append(f"{_CLIENTS}=true")
    is_mixed = aims >= {True, False} and (added or holds_out == {True})
    if is_mixed and not any(key.endswith(_METRIC) for key in stated):
        added.append(f"{_METRIC}={_CLIENT_ACCURACY}")
    return added


def _find_scoring(cfg: DictConfig) -> tuple[bool | None, bool | None]:
    """Return whether a job alone would score its clients, and aim at their accuracy.

    The first is None if it would not, and no setting says so; the second without a plain target.
    """
    suits_clients = _suits_clients(cfg)
    stated, metric = select_value(cfg, _CLIENTS), select_value(cfg, _METRIC)
    aims = metric == _CLIENT_ACCURACY if metric else suits_clients and not cfg.get("privacy")
    # Patience never selects on the clients' test examples by default.
    has_patience = bool(select_value(cfg, "goal.patience"))
    has_goal = select_value(cfg, "goal.target") is not None and not has_patience
    return (suits_clients or None) if stated is None else stated, aims if has_goal else None


def is_personalized(cfg: DictConfig) -> bool:
    """Return whether the models of a job are meant for its clients' own examples."""
    has_parts = select_value(cfg, "model.personal") or cfg.model.buffers == "personal"
    return bool(has_parts) or _suits_clients(cfg)


def _suits_clients(cfg: DictConfig) -> bool:
    """Return whether a job scores its clients by default."""
    import_libraries_and_freeze_gc()
    parts = []
    # The job reports its own error.
    with suppress(Exception):
        # Unlike Hydra, it keeps the warnings of an import for the jobs.
        locate_target("strategy", cfg.strategy._target_)
        parts = [instantiate_group(key, cfg.get(key)) for key in ("strategy", "mixing")]
    companion = select_value(cfg, "companion._target_")
    has_companion = companion is not None and not companion.endswith(".nothing")
    has_companion |= any(getattr(part, "companion", None) is not None for part in parts)
    return has_companion or any(getattr(part, "suits_clients", False) for part in parts)
