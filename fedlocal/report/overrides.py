"""Settings of finished runs: their overrides and resolved configurations, as text."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from fedlocal.config.baselines import override_key
from fedlocal.config.per_strategy import PER_STRATEGY, StrategySetting, parse_strategy_setting
from fedlocal.config.rounding import round_override, round_setting
from fedlocal.report.runs import FinishedRun
from fedlocal.utils.escaping import escape_surrogates, is_number
from fedlocal.utils.flat_config import flatten

# Texts within a list that need no quotes: names and paths.
PLAIN_WORD = re.compile("(?!(true|false|null|nan|inf)$)[a-z_/][a-z0-9_./-]*", re.IGNORECASE)

# Key of the name that a run was given.
NAME = "name"
# Settings that a report adds: the last round of an unfinished run, and the length that the schedule
# of an extended run was made for. No name stands for them.
UNFINISHED = "unfinished"
SCHEDULED_FOR = "scheduled_for"
REPORT_KEYS = (UNFINISHED, SCHEDULED_FOR)
# With more than `FEW_ROWS` rows, labels omit a value that at least the fraction `MAJORITY_FRACTION` of rows have.
MAJORITY_FRACTION = 0.75
FEW_ROWS = 4


def parse_run_overrides(run: FinishedRun) -> dict[str, str]:
    """Return the values that were given on the run's command line, by key."""
    stored = run.summary.get("overrides", [])
    # A setting of the run's own strategy is also stored as an ordinary override.
    stored = [one for one in stored if not _parse_applied_setting(one, stored)]
    # Hydra escapes the colons of a graph's settings.
    plain = [override.lstrip("+").replace("\\:", ":") for override in stored]
    return dict(round_override(override).split("=", 1) for override in plain if "=" in override)


def add_per_strategy_keys(runs: list[FinishedRun]) -> list[FinishedRun]:
    """Add the setting `per_strategy` to all runs; it lists the keys overridden per strategy."""
    stored = (run.summary.get("overrides", []) for run in runs)
    settings = (
        _parse_applied_setting(one, run_overrides)
        for run_overrides in stored
        for one in run_overrides
    )
    keys = ",".join(dict.fromkeys(setting.key for setting in settings if setting))
    return [add_setting(run, PER_STRATEGY, keys) for run in runs]


def _parse_applied_setting(override: str, overrides: Sequence[str]) -> StrategySetting | None:
    """Return the setting of an override `+per_strategy.NAME.KEY=VALUE` that was applied."""
    setting = parse_strategy_setting(override)
    keys = () if setting is None else map(override_key, overrides)
    return setting if setting and setting.key in keys else None


def add_setting(run: FinishedRun, key: str, value: str) -> FinishedRun:
    """Return a run as if it had been given a further setting; unchanged for an empty value."""
    if not value:
        return run
    added = {"overrides": [*run.summary.get("overrides", []), f"{key}={value}"]}
    config = {"config": run.summary["config"] | {key: value}} if "config" in run.summary else {}
    return run._replace(summary=run.summary | added | config)


def is_unfinished(run: FinishedRun) -> bool:
    """Return whether a run is unfinished."""
    return UNFINISHED in run.summary.get("config", ())


def list_override_keys(runs: list[FinishedRun]) -> list[str]:
    """Return the keys that any of the runs overrides, in order."""
    return list(dict.fromkeys(key for run in runs for key in parse_run_overrides(run)))


def get_resolved_value(run: FinishedRun, key: str) -> str:
    """Return a run's effective option or value for a config key as canonical text; "" if unset."""
    choice = run.summary.get("choices", {}).get(key)
    if choice is not None:
        return str(choice)
    if "config" not in run.summary:
        return parse_run_overrides(run).get(key, "")
    return format_setting_value(round_setting(_get_config_value(run, key)))


def get_resolved_settings(run: FinishedRun, runs: list[FinishedRun]) -> dict[str, str]:
    """Return the run's seed and its values of all keys that any of the runs overrides."""
    values = {key: get_resolved_value(run, key) for key in list_override_keys(runs)}
    return {"seed": str(run.seed)} | values


def flatten_to_text(config: dict[str, Any]) -> dict[str, str]:
    """Return every value of a configuration as text, by its dotted key.

    >>> flatten_to_text({"K": 8, "model": {"hidden": [4, 3]}})
    {'K': '8', 'model.hidden': '[4,3]'}
    """
    return {
        key: format_setting_value(round_setting(value)) for key, value in flatten(config).items()
    }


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
    """Return the keys whose values differ between the rows, which all have the same keys.

    If all rows have a name, the name replaces the settings that it determines. Likewise a group's
    option replaces its `_target_`, and `lr` replaces a `strategy.lr` that equals it in all rows.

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
        if not _is_implied_by_option(rows, key) and not _is_copy_of_top_level(rows, key)
    ]
    if NAME not in varied or not all(row[NAME] for row in rows):
        return varied
    return [
        key
        for key in varied
        if key in (NAME, *REPORT_KEYS) or not is_determined_by_key(rows, key, NAME)
    ]


def find_majority_values(rows: list[dict[str, str]]) -> dict[str, str]:
    """Return {key: value} for varying settings that most rows share, which labels omit."""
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
            and not _find_single_target_options(rows, key)
        ):
            majority[key] = value
    return majority


def describe_majority_values(rows: list[dict[str, str]]) -> str:
    """Return a legend line with the majority settings that labels omit; "" if there are none."""
    majority = {key: value for key, value in find_majority_values(rows).items() if value}
    short = shorten_keys([*majority])
    values = "  ".join(f"{short[key]}={value}" for key, value in majority.items())
    return f"unless named: {values}" if values else ""


def build_labels(rows: list[dict[str, str]], heads: Mapping[str, str] | None = None) -> list[str]:
    """Return a label for each row: its name, and its nonempty values of the keys that differ.

    Labels omit the values of `find_majority_values`, and a `_target_` that its group's option
    implies. `heads` has the prefix for the values of each key, in place of "key=".

    >>> build_labels([{"K": "4", "partition.alpha": "1"}, {"K": "4", "partition.alpha": "5"}])
    ['alpha=1', 'alpha=5']
    """
    majority = find_majority_values(rows)
    keys = sorted(list_varied_keys(rows), key=lambda key: key != NAME)
    heads = heads or {key: f"{name}=" for key, name in shorten_keys(keys).items()} | {NAME: ""}
    keys_by_name = {"": {*keys}}
    for name in _collect_distinct_values(rows, NAME) - {""}:
        keys_by_name[name] = {
            NAME,
            *REPORT_KEYS,
            *list_varied_keys([row for row in rows if row.get(NAME) == name]),
        }
    implying_options = {key: _find_single_target_options(rows, key) for key in keys}
    text = {key: _shorten_numbers([row[key] for row in rows]) for key in keys}
    parts = [
        [
            heads[key] + text[key][row[key]]
            for key in keys
            if key in keys_by_name[row.get(NAME, "")]
            and row[key] != majority.get(key, "")
            and row.get(key.rpartition(".")[0]) not in implying_options[key]
        ]
        for row in rows
    ]
    return ["  ".join(one) or "default" for one in parts]


def _shorten_numbers(values: list[str]) -> dict[str, str]:
    """Map each value to its label; long numbers get four digits if the labels stay distinct."""
    short = {value: f"{float(value):.4g}" if is_number(value) else value for value in values}
    short = {value: min(value, text, key=len) for value, text in short.items()}
    return short if len({*short.values()}) == len(short) else {value: value for value in values}


def _collect_distinct_values(rows: list[dict[str, str]], key: str) -> set[str]:
    """Return the distinct values of a key; a row without the key gives ""."""
    return {row.get(key, "") for row in rows}


def is_determined_by_key(rows: list[dict[str, str]], key: str, by: str) -> bool:
    """Return whether rows with the same value of `by` always have the same value of `key`."""
    return len({(row[by], row[key]) for row in rows}) == len(_collect_distinct_values(rows, by))


def _is_implied_by_option(rows: list[dict[str, str]], key: str) -> bool:
    """Return whether `key` is a `CLOCK_PREFIX._target_` that follows from the group's chosen option."""
    group, _, last = key.rpartition(".")
    return last == "_target_" and group in rows[0] and is_determined_by_key(rows, key, group)


def _is_copy_of_top_level(rows: list[dict[str, str]], key: str) -> bool:
    """Return whether a key in a group has the same values as the top-level key of that name."""
    last = key.rpartition(".")[2]
    return last != key and all(row[key] == row.get(last) for row in rows)


def _find_single_target_options(rows: list[dict[str, str]], key: str) -> set[str]:
    """Return the options that determine the value of a `_target_` key; empty for other keys."""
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
