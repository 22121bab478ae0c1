"""Choose the resolved settings that a report shows.

The values always come from the resolved configurations. What the user stated only decides which of
several keys gets the column.
"""

import re
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

from fedlocal.config.key_roles import Role, has_role
from fedlocal.config.per_strategy import PER_STRATEGY, parse_strategy_setting
from fedlocal.report.runs import FinishedRun, add_settings
from fedlocal.report.selection.conditions import (
    is_always_condition_key,
    is_condition_key,
    is_data_partition_key,
    is_per_strategy,
    is_schedule_key,
)
from fedlocal.report.settings import (
    CODE,
    DATA_VERSION,
    NAME,
    REPEAT,
    SCHEDULED_FOR,
    STRATEGY,
    STRATEGY_TARGET,
    STRATEGY_VARIANT,
    SUPERSEDED_RULES,
    UNFINISHED,
    Settings,
    count_combinations,
    get_root_key,
    group_rows,
    is_determined,
)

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
            is_swept = _is_swept(key, runs) and not is_per_strategy(rows, key)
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
