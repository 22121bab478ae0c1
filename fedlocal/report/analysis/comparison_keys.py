"""Split the swept keys into those that identify a method and those that define a condition.

Results are compared within one condition only: an accuracy at alpha=100 is no better than one at
alpha=0.1.
"""

from collections.abc import Iterable, Sequence
from operator import getitem
from typing import NamedTuple

from fedlocal.config.key_roles import ALGORITHM_KEYS, BASELINES, Role, list_keys
from fedlocal.config.overrides import is_under_any_key
from fedlocal.config.per_strategy import PER_STRATEGY
from fedlocal.report.overrides import (
    CODE,
    NAME,
    REPORT_KEYS,
    SUPERSEDED_RULES,
    UNFINISHED,
    get_run_setting_text,
    is_determined_by_key,
    list_varied_keys,
    parse_run_overrides,
)
from fedlocal.report.printing import DisplayNames
from fedlocal.report.runs import Group

Settings = dict[str, str]

# Config groups and keys that determine which client holds which examples.
DATA_KEYS = ("dataset", "partition", "redundancy", "K", "client")
# Conditions that only `--compare` makes a part of the method, wherever they were set.
FIXED_CONDITIONS = (*DATA_KEYS, "attack", "participation", "availability", "faults", "privacy")
# All conditions; a run's name or `per_strategy` makes one of the further ones a part of the method.
CONDITIONS = (*list_keys(Role.CONDITION), "client", "repeat", *REPORT_KEYS)
# Config groups of schedules that only some methods have. Every method has `rate`.
OPTIONAL_SCHEDULES = ("outer_rate", "period")


class ComparisonKeys(NamedTuple):
    """The varying settings of a sweep, split by their role in a comparison.

    Attributes:
        method_keys: Keys that identify the compared methods, such as `strategy`.
        conditions: The other keys. Methods are compared only where these have equal values.
    """

    method_keys: list[str]
    conditions: list[str]

    def group_by_condition(self, rows: Sequence[Settings]) -> list[list[int]]:
        """Group the rows by experimental condition, and return each condition's row indices.

        The last condition key varies fastest. The methods have the same order in each condition.
        """
        by_condition: dict[tuple[str, ...], list[int]] = {}
        first_row_of_method: dict[tuple[str, ...], int] = {}
        for place, row in enumerate(rows):
            by_condition.setdefault(get_row_values(row, self.conditions), []).append(place)
            first_row_of_method.setdefault(get_row_values(row, self.method_keys), place)
        for block in by_condition.values():
            block.sort(
                key=lambda place: first_row_of_method[get_row_values(rows[place], self.method_keys)]
            )
        values_by_key = zip(*by_condition, strict=True)
        ranks = [
            {value: rank for rank, value in enumerate(dict.fromkeys(key_values))}
            for key_values in values_by_key
        ]
        order = sorted(
            by_condition, key=lambda values: [*map(getitem, ranks, values, strict=False)]
        )
        return [by_condition[values] for values in order]


def split_comparison_keys(
    rows: Sequence[Settings], compared_keys: Sequence[str] = ()
) -> ComparisonKeys:
    """Split a sweep's varying config keys into method keys and experimental conditions.

    Method keys say what is compared. They are the keys in `compared_keys`, their subkeys, and keys
    whose values they determine, except for schedules and for standard conditions such as the
    dataset. A learning rate is also a method key, unless it was swept as a grid across the methods.

    Args:
        rows: The settings of each group of runs.
        compared_keys: The keys given by `--compare`. The default is the first of these that varies:
            the run name, the strategy, any key that is not a standard condition, and `H` (local
            steps per round).

    Raises:
        ValueError: A compared key does not vary.

    >>> split_comparison_keys([{"strategy": s, "H": h} for s in "ab" for h in "15"])
    ComparisonKeys(method_keys=['strategy'], conditions=['H'])
    """
    varied_unnamed = list_varied_keys([{k: v for k, v in row.items() if k != NAME} for row in rows])
    varied_named = list_varied_keys([*rows])
    for key in compared_keys:
        if key not in (varied := [*dict.fromkeys(varied_named + varied_unnamed)]):
            raise ValueError(
                f"--compare must be a setting that varies ({', '.join(varied) or 'none does'});"
                f" got {key}"
            )
    if not compared_keys:
        names = [NAME] if NAME in varied_named and all(row[NAME] for row in rows) else []
        non_conditions = [key for key in varied_unnamed if _get_root_key(key) not in CONDITIONS]
        candidates = [
            *names,
            *_intersect_keys(["strategy"], non_conditions),
            *non_conditions,
            *_intersect_keys(["H"], varied_unnamed),
        ]
        compared_keys = candidates[:1]
    if NAME in compared_keys:
        # A run's name replaces every key that it determines, except for fixed conditions.
        keys = [
            key
            for key in rows[0]
            if key in varied_named or (is_always_condition_key(key) and key in varied_unnamed)
        ]
    else:
        keys = [*_intersect_keys([NAME], varied_named), *varied_unnamed]

    def is_method_key(key: str) -> bool:
        if key in (NAME, SUPERSEDED_RULES, CODE):
            return True
        if any(key == one or key.startswith(f"{one}.") for one in compared_keys):
            return True
        if {"strategy", NAME} & {*compared_keys} and _is_per_strategy(rows, key):
            return True
        if _get_root_key(key) in CONDITIONS or is_always_condition_key(key):
            return False
        sources = compared_keys
        if is_schedule_key(rows, key):
            sources = [one for one in compared_keys if _get_root_key(one) == _get_root_key(key)]
        return any(is_determined_by_key([*rows], key, one) for one in sources)

    method_keys = sorted(
        filter(is_method_key, keys), key=lambda key: key not in (NAME, *compared_keys)
    )
    lr_keys = [key for key in keys if key not in method_keys and _is_learning_rate_key(key)]
    others = [key for key in keys if key not in (*method_keys, *lr_keys)]
    if lr_keys and not are_keys_swept_across_methods(
        rows, ComparisonKeys(method_keys, others), lr_keys
    ):
        return ComparisonKeys([*method_keys, *lr_keys], others)
    return ComparisonKeys(method_keys, [key for key in keys if key not in method_keys])


def find_per_method_keys(rows: Sequence[Settings]) -> list[str]:
    """Return the keys that are set per method instead of swept, such as a tuned learning rate.

    `rows` holds the settings of each group of runs in a sweep.

    >>> find_per_method_keys([{"strategy": s, "lr": s + h, "H": h} for s in "12" for h in "15"])
    ['lr']
    """
    method_keys, conditions = split_comparison_keys(rows)
    keys = [*method_keys, *conditions]
    per_method = list[str]()
    if method_keys[:1] not in (["strategy"], [NAME]):
        return per_method
    for key in reversed(method_keys[1:]):
        others = [one for one in keys if one not in (key, *per_method)]
        if is_determined_by_keys(rows, key, others):
            per_method.insert(0, key)
    return per_method


def is_determined_by_keys(
    rows: Sequence[Settings], key: str, determining_keys: Sequence[str]
) -> bool:
    """Return whether rows with equal `determining_keys` always have the same value of `key`."""
    without_key = {get_row_values(row, determining_keys) for row in rows}
    with_key = {get_row_values(row, [*determining_keys, key]) for row in rows}
    return len(with_key) == len(without_key)


def is_schedule_key(rows: Sequence[Settings], key: str) -> bool:
    """Return whether a config key describes a schedule, such as a learning rate decay.

    Keys under `rate` (the learning rate) always count. Keys under `outer_rate` (the server's
    learning rate) and `period` (local steps per round) count only if the settings in `rows` give
    them at least two different non-empty values. A base learning rate `lr` never counts.
    """
    if _get_root_key(key) in OPTIONAL_SCHEDULES:
        return not _is_learning_rate_key(key) and len({row[key] for row in rows} - {""}) > 1
    return _get_root_key(key) == "rate" and not _is_learning_rate_key(key)


def list_unequal_schedule_notes(
    rows: Sequence[Settings], comparison_keys: ComparisonKeys
) -> list[str]:
    """Return a report note if different schedules keep methods from being compared; else [].

    An example is a learning rate decay that only one method uses. `rows` holds the settings of each
    group of runs.
    """
    for key in (key for key in comparison_keys.conditions if is_schedule_key(rows, key)):
        others = [one for one in comparison_keys.conditions if not is_schedule_key(rows, one)]
        if not are_keys_swept_across_methods(
            rows, ComparisonKeys(comparison_keys.method_keys, others), [key]
        ):
            first = comparison_keys.method_keys[0]
            return [
                f"runs with different schedules ({key}) are not compared, since a schedule can"
                f" decide the result; --compare {first},{key} compares them"
            ]
    return []


def _is_per_strategy(rows: Sequence[Settings], key: str) -> bool:
    """Return whether the sweep's `per_strategy` setting lists a config key or one of its parents.

    Such a key has its own value for each strategy. The result is False for keys that are always
    experimental conditions, such as the dataset. `rows` holds the settings of the runs.
    """
    per_strategy = rows[0].get(PER_STRATEGY, "").split(",")
    return not is_always_condition_key(key) and any(
        f"{key}.".startswith(f"{one}.") for one in per_strategy
    )


def _is_learning_rate_key(key: str) -> bool:
    """Return whether a dotted config key names a learning rate, such as `strategy.lr`."""
    return key.rpartition(".")[2] == "lr"


def are_keys_swept_across_methods(
    rows: Sequence[Settings], comparison_keys: ComparisonKeys, keys: Sequence[str]
) -> bool:
    """Return whether config keys were swept across the methods, instead of chosen per method.

    The grid may have gaps: it suffices that, in each experimental condition, one method ran with
    every value that any method ran with.

    Args:
        rows: The settings of each group of runs.
        comparison_keys: The keys that identify a method, and those that define a condition.
        keys: The config keys in question, such as `["lr"]`.
    """
    # Unfinished runs count as part of the grid.
    conditions = [key for key in comparison_keys.conditions if key != UNFINISHED]
    for block in ComparisonKeys(comparison_keys.method_keys, conditions).group_by_condition(rows):
        values_by_method: dict[tuple[str, ...], set[tuple[str, ...]]] = {}
        for row in (rows[index] for index in block):
            method = get_row_values(row, comparison_keys.method_keys)
            values_by_method.setdefault(method, set()).add(get_row_values(row, keys))
        if (
            set[tuple[str, ...]]().union(*values_by_method.values())
            not in values_by_method.values()
        ):
            return False
    return True


def get_row_values(row: Settings, keys: Iterable[str]) -> tuple[str, ...]:
    """Return the values of `keys` in a row of settings."""
    return tuple(row[key] for key in keys)


def is_data_partition_key(key: str) -> bool:
    """Return whether a config key determines which client holds which examples."""
    return _get_root_key(key) in DATA_KEYS


def is_always_condition_key(key: str) -> bool:
    """Return whether a config key is an experimental condition even if it is set per method.

    These keys concern the data, attacks, client participation, faults and privacy. Only `--compare`
    makes one of them part of the compared method.
    """
    return _get_root_key(key) in FIXED_CONDITIONS or key in ("sampling.bound", "sampling.clients")


def is_given_condition_key(key: str) -> bool:
    """Return whether a user is given a setting, and cannot choose it to reach a target sooner."""
    return key != "H" and (_get_root_key(key) in CONDITIONS or is_always_condition_key(key))


def repeat_groups_over_ignored_keys(groups: list[Group]) -> list[Group]:
    """Return the groups of runs, with each repeated for every swept value that cannot affect it.

    For example, a method that ignores `H` (local steps per round) is listed under each `H` of the
    sweep, and a centralized baseline under each attack. Every condition in a table then includes
    it.
    """
    unread_keys = [_find_ignored_keys(group) for group in groups]
    by_settings: dict[tuple[str, ...], Group] = {}
    for group, keys in zip(groups, unread_keys, strict=True):
        others = (
            other
            for other, other_keys in zip(groups, unread_keys, strict=True)
            if not {*other_keys} & {*keys}
        )
        values = (
            dict.fromkeys(get_row_values(other.settings, keys) for other in others) if keys else {}
        )
        for combination in values or [get_row_values(group.settings, keys)]:
            settings = group.settings | dict(zip(keys, combination, strict=True))
            if by_settings.setdefault((*settings.values(),), group).runs is not group.runs:
                # Another group has these settings, and differs only in a key that is not listed.
                settings = group.settings
            by_settings[(*settings.values(),)] = group._replace(settings=settings)
    return [*by_settings.values()]


def describe_repeated_groups(groups: list[Group], names: DisplayNames) -> list[str]:
    """Return notes that tell the reader where a table shows the same runs in several rows.

    This happens when a method is listed under each value of a swept setting that does not affect
    it. `names` gives the display names of methods and settings.
    """
    first_settings: dict[int, Settings] = {}
    notes = dict[str, None]()
    for group in groups:
        settings = first_settings.setdefault(id(group.runs), group.settings)
        if keys := [key for key in settings if settings[key] != group.settings[key]]:
            method = names.format_value("strategy", get_run_setting_text(group.runs[0], "strategy"))
            key = names.format_keys(keys)[keys[0]]
            notes[f"The same runs of {method} are shown for each value of {key}."] = None
    return [*notes]


def _find_ignored_keys(group: Group) -> list[str]:
    """Return the swept keys that have no effect on the runs of a group."""
    run = group.runs[0]
    unread = _intersect_keys(["H"], run.summary.get("used", ()))
    if get_run_setting_text(run, "strategy") in BASELINES:
        left_out = (key for key in group.settings if key not in parse_run_overrides(run))
        # A baseline run with one optimizer cannot represent the baseline with another.
        left_out = (key for key in left_out if _get_root_key(key) != "inner")
        unread += [
            k
            for k in left_out
            if is_under_any_key(k, ALGORITHM_KEYS) and _get_root_key(k) not in ("strategy", NAME)
        ]
    return _intersect_keys(unread, group.settings)


def _intersect_keys(keys: Iterable[str], others: Iterable[str]) -> list[str]:
    """Return the `keys` that are also in `others`, in their original order."""
    return [key for key in keys if key in others]


def _get_root_key(key: str) -> str:
    """Return the top-level config group of a key, such as "model" for "model.hidden"."""
    return key.partition(".")[0].partition("@")[0]
