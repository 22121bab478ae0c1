"""Choose the settings that a report shows, as those of a method or of a condition.

The values always come from the resolved configurations. What the user stated only decides which of
several keys gets the column. Results are compared within one condition only: an accuracy at
alpha=100 is no better than one at alpha=0.1.
"""

import re
from collections.abc import Mapping, Sequence
from functools import cache
from operator import getitem
from pathlib import Path
from typing import NamedTuple

from fedlocal.report.runs import FinishedRun, add_settings
from fedlocal.report.settings import (
    CODE,
    DATA_VERSION,
    NAME,
    REPEAT,
    REPORT_KEYS,
    SCHEDULED_FOR,
    STRATEGY,
    STRATEGY_TARGET,
    STRATEGY_VARIANT,
    SUPERSEDED_RULES,
    UNFINISHED,
    Settings,
    count_combinations,
    get_root_key,
    get_row_values,
    group_rows,
    is_determined,
    list_varied_keys,
)
from fedlocal.settings.known_keys import Role, has_role, list_keys
from fedlocal.settings.per_strategy import PER_STRATEGY, parse_strategy_setting

FOLD = "dataset.fold"
REFERENCE = re.compile(r"\$\{([\w.]+)}")
# The config group whose options are named methods for an experiment.
EXPERIMENT_METHOD = "experiment/method"
_METHOD_KEYS = (NAME, STRATEGY, STRATEGY_TARGET, STRATEGY_VARIANT)
_ADDED_KEYS = (UNFINISHED, PER_STRATEGY, CODE, DATA_VERSION, SCHEDULED_FOR, SUPERSEDED_RULES)
# Keys that locate or load the same data, or that other parts of a report handle.
_IGNORED_CONDITIONS = (
    "dataset.root", "dataset.download", "dataset.stream", "dataset.workers", FOLD, "privacy.rounds",
)  # fmt: skip
# Groups that are absent from a configuration unless they are chosen.
_OPTIONAL_GROUPS = ("attack", "availability", "privacy")

# Config groups and keys that determine which client holds which examples.
DATA_KEYS = ("dataset", "partition", "redundancy", "K", "client")
# Conditions that only `--compare` makes a part of the method, wherever they were set.
FIXED_CONDITIONS = (*DATA_KEYS, "attack", "participation", "availability", "faults", "privacy")
# All conditions; a run's name or `per_strategy` makes one of the further ones a part of the method.
CONDITIONS = (*list_keys(Role.CONDITION), "client", REPEAT, *REPORT_KEYS)
# Config groups of schedules that only some methods have. Every method has `rate`.
OPTIONAL_SCHEDULES = ("outer_rate", "period")


class Configuration(NamedTuple):
    """The settings that define a group, and its runs."""

    settings: Settings
    runs: list[FinishedRun]


def list_stated_keys(runs: Sequence[FinishedRun]) -> list[str]:
    """Return the keys that the command of any run stated, and those that the report has added."""
    stated = dict.fromkeys(key for run in runs for key in run.stated)
    # A setting of the run's own strategy is also stored under its plain key.
    keys = [key for key in stated if not key.startswith(f"{PER_STRATEGY}.")]
    keys += [key for key in _ADDED_KEYS if any(run.settings.get(key) for run in runs)]
    keys += [NAME] * any(EXPERIMENT_METHOD in run.summary.get("choices", ()) for run in runs)
    return [*dict.fromkeys(keys)]


def mark_per_strategy_keys(runs: list[FinishedRun]) -> list[FinishedRun]:
    """Add the setting `per_strategy`, which lists the keys that are a part of each method."""
    settings = (parse_strategy_setting(f"{key}=") for run in runs for key in run.stated)
    keys = dict.fromkeys(setting.key for setting in settings if setting)
    return [add_settings(run, {PER_STRATEGY: ",".join(keys)}) for run in runs] if keys else runs


def is_grouping_key(key: str, run: FinishedRun) -> bool:
    """Return whether runs must agree on a key to be averaged."""
    # A user's loader may have a `fold` setting unrelated to fedlocal's cross-validation.
    if key == FOLD:
        return run.repeat.fold < 0
    # The default follows the machine's GPUs, and changes only the rounding.
    if key == "runtime.supernodes":
        return key in run.stated
    return not _is_neutral(key) and not is_unused_privacy_rounds_key(run, key)


@cache
def _is_neutral(key: str) -> bool:
    return key == "seed" or has_role(key, Role.NEUTRAL)


def is_unused_privacy_rounds_key(run: FinishedRun, key: str) -> bool:
    """Return whether `key` is `privacy.rounds`, in a run that calibrates no noise to it."""
    return key == "privacy.rounds" and not run.get_setting("privacy.epsilon")


def tabulate_settings(
    configurations: Sequence[Configuration], requested: Sequence[str]
) -> list[Settings]:
    """Return a distinct row of settings for each configuration.

    The keys are the stated ones, the `requested` ones and the fixed conditions that vary, and then
    the first ones that tell equal rows apart. `repeat` numbers the rows that are still equal.
    """
    runs = [run for one in configurations for run in one.runs]
    rows: list[Settings] = [{} for _ in configurations]

    def read_column(key: str) -> list[str]:
        values = [{run.get_setting(key) for run in one.runs} for one in configurations]
        if max(map(len, values)) == 1:
            return [*map(min, values)]
        # The key follows the seed, and counts only if it does so in different ways.
        formulas = [one.settings.get(key, "") for one in configurations]
        return formulas if len({*formulas}) > 1 else []

    def add_column(key: str, values: Sequence[str]) -> None:
        for row, value in zip(rows, values, strict=False):
            row[key] = value

    keys = list_stated_keys(runs)
    keys += [key for key in requested if key not in keys and len({*read_column(key)}) > 1]
    for key in (*keys, *_find_differing_conditions(runs, keys)):
        if all(is_grouping_key(key, run) for run in runs):
            add_column(key, read_column(key))
    identities = [str(row) for row in rows]
    for key in dict.fromkeys(key for one in configurations for key in one.settings):
        if (count := len({*identities})) == len(rows):
            break
        values = read_column(key)
        if len({*zip(identities, values, strict=False)}) > count:
            add_column(key, values)
            identities = [str(row) for row in rows]
    if len({*identities}) < len(rows):
        for indices in group_rows(rows, [*rows[0]]).values():
            for number, index in enumerate(indices, 1):
                rows[index][REPEAT] = str(number)
    return rows


def find_implied_keys(
    rows: Sequence[Settings],
    runs: Sequence[FinishedRun],
    formulas: Mapping[Path, Settings],
    requested: Sequence[str],
    tuned: Sequence[str],
) -> list[str]:
    """Return the varying keys that only follow from others, and so get no column.

    Such a key is a formula of other keys, or it was not swept and follows from the method or from
    the option of its group. A condition is never hidden behind a key that competes.
    """
    # A ranking needs the batch size, since a clock may charge nothing for examples. Tables repeat a
    # method that has its own H under each swept one.
    kept = {*_METHOD_KEYS, *_ADDED_KEYS, REPEAT, "batch_size", *requested}
    kept.update(["H"] * any("H" in run.summary.get("used", ()) for run in runs))
    implied = list[str]()
    for key in reversed(rows[0]):
        if key in tuned or count_combinations(rows, [key]) == 1:
            continue
        stating = [run for run in runs if key in run.stated] or runs
        inputs = set[str]().union(*(find_inputs(key, formulas[run.folder]) for run in stating))
        if key in kept and inputs.isdisjoint(tuned):
            continue
        sources = [one for one in rows[0] if one not in (key, *implied, *_ADDED_KEYS, REPEAT)]
        is_fixed = is_always_condition_key(key)
        if inputs and (is_condition_key(key) or is_schedule_key(rows, key)):
            is_source = is_always_condition_key if is_fixed else is_condition_key
            sources = [one for one in sources if one in inputs and (one in tuned or is_source(one))]
        elif not inputs:
            is_swept = _is_swept(key, runs) and not _is_per_strategy(rows, key)
            if is_swept or is_fixed or get_root_key(key) == "clock":
                continue
            sources = [one for one in sources if one in (*_METHOD_KEYS, get_root_key(key))]
        if is_determined(rows, key, sources):
            implied.append(key)
    return implied


def find_inputs(key: str, formulas: Settings) -> set[str]:
    """Return the keys that a key's formula refers to, directly or through others."""
    found = set[str]()
    pending = [key]
    while pending:
        references = {*REFERENCE.findall(formulas.get(pending.pop(), ""))}
        pending += references - found
        found |= references
    return found


def _is_swept(key: str, runs: Sequence[FinishedRun]) -> bool:
    """Return whether the commands state a key differently, for the options that it belongs to."""
    group = key.rpartition(".")[0] and get_root_key(key)
    options = [run.summary.get("choices", {}).get(group) for run in runs]
    stating = {option for run, option in zip(runs, options, strict=True) if key in run.stated}
    texts = {run.stated.get(key) for run, one in zip(runs, options, strict=True) if one in stating}
    return len(texts) > 1


def _find_differing_conditions(runs: list[FinishedRun], stated_keys: Sequence[str]) -> list[str]:
    """Return the fixed conditions in which runs differ through a file or a changed default.

    A key is left out if it follows from a related key, as `partition.alpha` may from `partition`.
    """
    # A run from Python states all of its settings.
    runs = [run for run in runs if "choices" in run.summary and "config" in run.summary]
    rows = [
        dict.fromkeys(_OPTIONAL_GROUPS, "none")
        | dict(run.settings)
        | {group: str(option) for group, option in run.summary["choices"].items() if option}
        for run in runs
    ]
    digests = {run.summary.get("data_sha256") for run in runs}
    has_same_data = len(digests) == 1 and None not in digests
    ignored = (*_IGNORED_CONDITIONS, *["dataset.path"] * has_same_data)
    keys = filter(is_always_condition_key, {key for row in rows for key in row})
    shown = [*filter(is_always_condition_key, stated_keys)]
    for key in sorted(keys, key=lambda key: ("." in key, key)):
        # A run lacks the keys of other options.
        having = [(run, row) for run, row in zip(runs, rows, strict=True) if key in row]
        is_seed = key.endswith(".seed") and all(row[key] == str(run.seed) for run, row in having)
        if key in shown or key in ignored or is_seed:
            continue
        # The defaults of the data depend on these three.
        groups = key.partition(".")[0], *("dataset", "partition", "K") * is_data_partition_key(key)
        related = [one for one in shown if one.partition(".")[0] in groups]
        values = [{one: row.get(one, "") for one in (key, *related)} for _, row in having]
        if not is_determined(values, key, related):
            shown.append(key)
    return [key for key in shown if key not in stated_keys]


class ComparisonKeys(NamedTuple):
    """The varying settings of a sweep, split by their role in a comparison.

    Attributes:
        method_keys: Keys that identify the compared methods, such as `strategy`.
        conditions: The other keys. Methods are compared only where these have equal values.
    """

    method_keys: list[str]
    conditions: list[str]

    def group_by_condition(self, rows: Sequence[Settings]) -> list[list[int]]:
        """Return the indices of the rows of each condition.

        The last condition key varies fastest. The methods have the same order in each condition.
        """
        blocks = group_rows(rows, self.conditions)
        methods = group_rows(rows, self.method_keys)
        for block in blocks.values():
            block.sort(key=lambda at: methods[get_row_values(rows[at], self.method_keys)][0])
        ranks = [
            {value: rank for rank, value in enumerate(dict.fromkeys(values))}
            for values in zip(*blocks, strict=True)
        ]
        order = sorted(blocks, key=lambda values: [*map(getitem, ranks, values, strict=True)])
        return [blocks[values] for values in order]

    def is_swept_across_methods(self, rows: Sequence[Settings], keys: Sequence[str]) -> bool:
        """Return whether `keys` were swept across the methods, instead of chosen per method.

        The grid may have gaps: it suffices that, in each condition, one method ran with every value
        that any method ran with. Unfinished runs count as part of the grid.
        """
        conditions = [key for key in self.conditions if key != UNFINISHED]
        for block in group_rows(rows, conditions).values():
            some = [rows[at] for at in block]
            methods = group_rows(some, self.method_keys).values()
            most = max(count_combinations([some[at] for at in one], keys) for one in methods)
            if most < count_combinations(some, keys):
                return False
        return True


def split_comparison_keys(
    rows: Sequence[Settings], compared_keys: Sequence[str] = ()
) -> ComparisonKeys:
    """Split a sweep's varying keys into method keys and conditions.

    Method keys are the `compared_keys`, their subkeys, and keys whose values they determine, except
    for schedules and standard conditions such as the dataset. A learning rate is also a method key,
    unless it was swept as a grid across the methods.

    Compared keys that do not vary are ignored. The default is the first of these that varies: the
    name, the strategy, any key that is not a standard condition, and `H`.

    >>> split_comparison_keys([{"strategy": s, "H": h} for s in "ab" for h in "15"])
    ComparisonKeys(method_keys=['strategy'], conditions=['H'])
    """
    named, unnamed = list_varied_keys(rows), list_varied_keys_without_name(rows)
    compared = [key for key in compared_keys if key in (*named, *unnamed)]
    if not compared:
        candidates = [key for key in unnamed if get_root_key(key) not in CONDITIONS]
        candidates.sort(key=lambda key: key != STRATEGY)
        is_named = NAME in named and all(row[NAME] for row in rows)
        compared = ([NAME] * is_named + candidates + ["H"] * ("H" in unnamed))[:1]
    keys = [NAME] * (NAME in named) + unnamed
    if NAME in compared:
        # A run's name replaces every key that it determines, except for fixed conditions.
        keys = [k for k in rows[0] if k in named or (k in unnamed and is_always_condition_key(k))]

    def is_method_key(key: str) -> bool:
        if key in (NAME, SUPERSEDED_RULES, CODE):
            return True
        if any(f"{key}.".startswith(f"{one}.") for one in compared):
            return True
        if {STRATEGY, NAME} & {*compared} and _is_per_strategy(rows, key):
            return True
        sources = compared
        if is_schedule_key(rows, key):
            sources = [one for one in compared if get_root_key(one) == get_root_key(key)]
        return not is_condition_key(key) and any(is_determined(rows, key, [x]) for x in sources)

    method_keys = sorted(filter(is_method_key, keys), key=lambda key: key not in (NAME, *compared))
    conditions = [key for key in keys if key not in method_keys]
    rates = [*filter(_is_learning_rate_key, conditions)]
    others = [key for key in conditions if key not in rates]
    if rates and not ComparisonKeys(method_keys, others).is_swept_across_methods(rows, rates):
        return ComparisonKeys([*method_keys, *rates], others)
    return ComparisonKeys(method_keys, conditions)


def list_varied_keys_without_name(rows: Sequence[Settings]) -> list[str]:
    """Return the varying keys, also those that a name stands for."""
    return list_varied_keys([{key: row[key] for key in row if key != NAME} for row in rows])


def find_per_method_keys(rows: Sequence[Settings]) -> list[str]:
    """Return the shown keys that have a value for each method and condition, as a chosen `lr`.

    >>> find_per_method_keys([{"strategy": s, "lr": s + h, "H": h} for s in "12" for h in "15"])
    ['lr']
    """
    method_keys, conditions = split_comparison_keys(rows)
    found = list[str]()
    for key in reversed(method_keys[1:]) if method_keys[:1] in ([STRATEGY], [NAME]) else ():
        others = [one for one in (*method_keys, *conditions) if one not in (key, *found)]
        if is_determined(rows, key, others):
            found.insert(0, key)
    return found


def is_schedule_key(rows: Sequence[Settings], key: str) -> bool:
    """Return whether a key describes a schedule, such as a decay of the learning rate.

    One that only some methods have counts if the rows give it two different values.
    """
    if get_root_key(key) in OPTIONAL_SCHEDULES:
        return not _is_learning_rate_key(key) and len({row[key] for row in rows} - {""}) > 1
    return get_root_key(key) == "rate" and not _is_learning_rate_key(key)


def _is_per_strategy(rows: Sequence[Settings], key: str) -> bool:
    """Return whether `per_strategy` makes a key a part of each method."""
    listed = rows[0].get(PER_STRATEGY, "").split(",")
    return not is_always_condition_key(key) and any(f"{key}.".startswith(f"{x}.") for x in listed)


def is_data_partition_key(key: str) -> bool:
    """Return whether a key determines which client holds which examples."""
    return get_root_key(key) in DATA_KEYS


def is_always_condition_key(key: str) -> bool:
    """Return whether a key is a condition even if it is set per method."""
    return get_root_key(key) in FIXED_CONDITIONS or key in ("sampling.bound", "sampling.clients")


def is_condition_key(key: str) -> bool:
    """Return whether a key is a condition, unless the user makes it a part of the method."""
    return get_root_key(key) in CONDITIONS or is_always_condition_key(key)


def _is_learning_rate_key(key: str) -> bool:
    return key.rpartition(".")[2] == "lr"
