"""Settings of finished runs: their overrides and resolved configurations, as text."""

import re
from collections import Counter
from collections.abc import Mapping
from typing import Any

from fedlocal.config.per_strategy import (
    PER_STRATEGY,
    drop_per_strategy_overrides,
    parse_strategy_setting,
)
from fedlocal.report.runs import FinishedRun
from fedlocal.utils.escaping import escape_surrogates, is_number
from fedlocal.utils.flat_config import flatten

# Texts within a list that need no quotes: names and paths.
PLAIN_WORD = re.compile("(?!(true|false|null|nan|inf)$)[a-z_/][a-z0-9_./-]*", re.IGNORECASE)

# Key of the name that a run was given.
NAME = "name"
# Settings that a report adds: the last round of an unfinished run, the length that the schedule of
# an extended run was made for, the superseded rules of a run, and the version of the user's
# code. No name stands for them.
UNFINISHED = "unfinished"
SCHEDULED_FOR = "scheduled_for"
SUPERSEDED_RULES = "superseded_rules"
CODE = "code"
REPORT_KEYS = (UNFINISHED, SCHEDULED_FOR, SUPERSEDED_RULES, CODE)
# With more than `FEW_ROWS` rows, labels omit a value that at least the fraction
# `MAJORITY_FRACTION` of rows have.
MAJORITY_FRACTION = 0.75
FEW_ROWS = 4


def parse_run_overrides(run: FinishedRun) -> dict[str, str]:
    """Return the values that were given on the run's command line, by key."""
    # A setting of the run's own strategy is also stored as an ordinary override.
    stored = drop_per_strategy_overrides(run.summary.get("overrides", []))
    # Hydra escapes the colons of a graph's settings.
    plain = [override.lstrip("+").replace("\\:", ":") for override in stored]
    return dict(override.split("=", 1) for override in plain if "=" in override)


def add_per_strategy_keys(runs: list[FinishedRun]) -> list[FinishedRun]:
    """Return the runs with a setting `per_strategy` that lists the keys set for single strategies.

    For example, `+per_strategy.fedavg.lr=0.1` gives all runs `per_strategy=lr`. The report then
    treats `lr` as a part of each method, and not as an experimental condition.
    """
    overrides = (one for run in runs for one in run.summary.get("overrides", []))
    settings = map(parse_strategy_setting, overrides)
    keys = ",".join(dict.fromkeys(setting.key for setting in settings if setting))
    return [add_setting(run, PER_STRATEGY, keys) for run in runs]


def add_setting(run: FinishedRun, key: str, value: str) -> FinishedRun:
    """Return a copy of a run with `key=value` added to its overrides and configuration.

    Reports use such extra settings to label or separate runs. An empty value adds nothing.
    """
    if not value:
        return run
    added = {"overrides": [*run.summary.get("overrides", []), f"{key}={value}"]}
    config = {"config": run.summary["config"] | {key: value}} if "config" in run.summary else {}
    return run._replace(summary=run.summary | added | config)


def is_unfinished(run: FinishedRun) -> bool:
    """Return whether the results are those of an interrupted or still active run.

    Reports load such runs as `FinishedRun` too, and mark them with the setting `unfinished`.
    """
    return UNFINISHED in run.summary.get("config", ())


def list_override_keys(runs: list[FinishedRun]) -> list[str]:
    """Return the keys that any of the runs overrides, in order."""
    return list(dict.fromkeys(key for run in runs for key in parse_run_overrides(run)))


def get_run_setting_text(run: FinishedRun, key: str) -> str:
    """Return the value that a run used for a dotted config key, as text; "" if it is unset.

    For a Hydra config group such as `strategy`, this is the name of the selected option.
    """
    choice = run.summary.get("choices", {}).get(key)
    if choice is not None:
        return str(choice)
    if "config" not in run.summary:
        return parse_run_overrides(run).get(key, "")
    return format_setting_value(_get_config_value(run, key))


def get_resolved_settings(run: FinishedRun, runs: list[FinishedRun]) -> dict[str, str]:
    """Return the run's seed and its values of all keys that any of the runs overrides."""
    values = {key: get_run_setting_text(run, key) for key in list_override_keys(runs)}
    return {"seed": str(run.seed)} | values


def flatten_config_to_strings(config: dict[str, Any]) -> dict[str, str]:
    """Return every value of a configuration as text, by its dotted key.

    >>> flatten_config_to_strings({"K": 8, "model": {"hidden": [4, 3]}})
    {'K': '8', 'model.hidden': '[4,3]'}
    """
    return {key: format_setting_value(value) for key, value in flatten(config).items()}


def format_setting_value(value: Any) -> str:
    """Format a config value canonically, as it would be typed in an override.

    >>> format_setting_value(1.0)
    '1'
    >>> format_setting_value(0.1)
    '0.1'
    >>> format_setting_value(None)
    ''
    >>> format_setting_value([4, "a", "b, c"])
    "[4,a,'b, c']"
    """
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e15:
        return str(int(value))
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_format_nested_value, value))}]"
    if isinstance(value, dict):
        return f"{{{','.join(f'{key}:{_format_nested_value(one)}' for key, one in value.items())}}}"
    return "" if value is None else escape_surrogates(str(value))


def shorten_keys(keys: list[str]) -> dict[str, str]:
    """Map each dotted key to its last part, or to itself if the last parts are not distinct.

    >>> shorten_keys(["partition.alpha", "K"])
    {'partition.alpha': 'alpha', 'K': 'K'}
    """
    last = [key.rpartition(".")[2] for key in keys]
    return dict(zip(keys, last if len(set(last)) == len(last) else keys, strict=True))


def list_varied_keys(rows: list[dict[str, str]]) -> list[str]:
    """Return the config keys whose values differ between rows of settings, except redundant keys.

    All rows must have the same keys. Redundant are: a key that follows from `name` if all rows are
    named; a `GROUP._target_` that follows from the option chosen for GROUP; and a nested key such
    as `strategy.lr` that equals the top-level `lr` in all rows.

    >>> list_varied_keys([{"name": "A", "lr": "1", "H": "1"}, {"name": "B", "lr": "2", "H": "1"}])
    ['name']
    >>> rows = [{"loss": "mse", "loss._target_": "a"}, {"loss": "own", "loss._target_": "b"}]
    >>> list_varied_keys(rows)
    ['loss']
    """
    varied = [key for key in rows[0] if len({row[key] for row in rows}) > 1]
    varied = [
        key
        for key in varied
        if not _is_redundant_hydra_target_key(rows, key) and not _is_copy_of_top_level(rows, key)
    ]
    if NAME not in varied or not all(row[NAME] for row in rows):
        return varied
    return [
        key
        for key in varied
        if key in (NAME, *REPORT_KEYS) or not is_determined_by_key(rows, key, NAME)
    ]


def find_prevailing_settings(rows: list[dict[str, str]]) -> dict[str, str]:
    """Return {key: value} for the varying settings on which at least 75 % of the rows agree.

    Each row holds the settings of one run or group. To keep labels short, a legend states these
    values once. The result is empty for at most `FEW_ROWS` rows, and never has `name` or
    `strategy`.
    """
    majority = dict[str, str]()
    for key in list_varied_keys(rows):
        (value, count), *others = Counter(row[key] for row in rows).most_common()
        # An empty value cannot be named in its place.
        can_name_others = not value or all(other for other, _ in others)
        is_common = count >= MAJORITY_FRACTION * len(rows) and len(rows) > FEW_ROWS
        if (
            is_common
            and can_name_others
            and key not in (NAME, "strategy", *REPORT_KEYS)
            and not _find_options_with_one_import_path(rows, key)
        ):
            majority[key] = value
    return majority


def describe_prevailing_settings(rows: list[dict[str, str]]) -> str:
    """Return a legend line such as "unless named: lr=0.1"; "" if none is needed.

    It states the varying settings that most rows share, which the individual labels leave out.
    """
    majority = {key: value for key, value in find_prevailing_settings(rows).items() if value}
    short = shorten_keys([*majority])
    values = "  ".join(f"{short[key]}={value}" for key, value in majority.items())
    return f"unless named: {values}" if values else ""


def build_labels_from_settings(
    rows: list[dict[str, str]], prefixes: Mapping[str, str] | None = None
) -> list[str]:
    """Return a short label for each row of settings, made of the values that set it apart.

    A label starts with the row's `name`, if names differ. It omits empty values, values that most
    rows share, and a `_target_` that follows from the chosen config option.

    Args:
        rows: The settings of each run or group of runs.
        prefixes: For each key, the text to put before its value; by default "key=".

    >>> rows = [{"K": "4", "partition.alpha": "1"}, {"K": "4", "partition.alpha": "5"}]
    >>> build_labels_from_settings(rows)
    ['alpha=1', 'alpha=5']
    """
    majority = find_prevailing_settings(rows)
    keys = sorted(list_varied_keys(rows), key=lambda key: key != NAME)
    prefixes = prefixes or {key: f"{name}=" for key, name in shorten_keys(keys).items()} | {
        NAME: ""
    }
    keys_by_name = {"": {*keys}}
    for name in _collect_distinct_values(rows, NAME) - {""}:
        keys_by_name[name] = {
            NAME,
            *REPORT_KEYS,
            *list_varied_keys([row for row in rows if row.get(NAME) == name]),
        }
    implying_options = {key: _find_options_with_one_import_path(rows, key) for key in keys}
    text = {key: _shorten_numbers([row[key] for row in rows]) for key in keys}
    parts = [
        [
            prefixes[key] + text[key][row[key]]
            for key in keys
            if key in keys_by_name[row.get(NAME, "")]
            and row[key] != majority.get(key, "")
            and row.get(key.rpartition(".")[0]) not in implying_options[key]
        ]
        for row in rows
    ]
    return ["  ".join(one) or "default" for one in parts]


def _shorten_numbers(values: list[str]) -> dict[str, str]:
    """Map each value of a setting to a label, with long numbers rounded to 4 significant digits.

    If rounding would make two labels equal, no value is shortened.
    """
    short = {value: f"{float(value):.4g}" if is_number(value) else value for value in values}
    short = {value: min(value, text, key=len) for value, text in short.items()}
    return short if len({*short.values()}) == len(short) else {value: value for value in values}


def _collect_distinct_values(rows: list[dict[str, str]], key: str) -> set[str]:
    """Return the distinct values of a key; a row without the key gives ""."""
    return {row.get(key, "") for row in rows}


def is_determined_by_key(rows: list[dict[str, str]], key: str, determining_key: str) -> bool:
    """Return whether rows with equal `determining_key` always have the same value of `key`."""
    return len({(row[determining_key], row[key]) for row in rows}) == len(
        _collect_distinct_values(rows, determining_key)
    )


def _is_redundant_hydra_target_key(rows: list[dict[str, str]], key: str) -> bool:
    """Return whether `key` is a `GROUP._target_` that is redundant in these rows of settings.

    For example, `loss._target_` is redundant if rows with the same option for the Hydra config
    group `loss` always have the same import path.
    """
    group, _, last = key.rpartition(".")
    return last == "_target_" and group in rows[0] and is_determined_by_key(rows, key, group)


def _is_copy_of_top_level(rows: list[dict[str, str]], key: str) -> bool:
    """Return whether a nested key (`strategy.lr`) equals its top-level key (`lr`) in all rows."""
    last = key.rpartition(".")[2]
    return last != key and all(row[key] == row.get(last) for row in rows)


def _find_options_with_one_import_path(rows: list[dict[str, str]], key: str) -> set[str]:
    """Return the options of a Hydra config group that occur with only one `_target_` in the rows.

    For the key `loss._target_`, these are the values of `loss` that identify the import path, so
    labels can omit the path. The set is empty unless `key` has the form `GROUP._target_`.
    """
    group, _, last = key.rpartition(".")
    if last != "_target_" or group not in rows[0]:
        return set()
    paths: dict[str, set[str]] = {}
    for row in rows:
        paths.setdefault(row[group], set()).add(row[key])
    return {choice for choice, targets in paths.items() if len(targets) == 1}


def _format_nested_value(value: Any) -> str:
    """Format an item of a list or mapping, and quote a string unless it is a plain word."""
    if not isinstance(value, str) or PLAIN_WORD.fullmatch(value):
        return "null" if value is None else format_setting_value(value)
    quoted = format_setting_value(value).replace("'", "\\'")
    return f"'{quoted}'"


def _get_config_value(run: FinishedRun, key: str) -> Any:
    """Return the value of a dotted key in a run's configuration; None if it is missing."""
    value = run.summary.get("config", {})
    for part in key.split("."):
        value = value.get(part) if isinstance(value, dict) else None
    return value
