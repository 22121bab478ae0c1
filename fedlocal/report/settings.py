"""Settings as text: which of them differ between rows, and the labels that they give."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from fedlocal.utils.flat_config import flatten
from fedlocal.utils.text import escape_surrogates, is_number

# The text of each setting, by its dotted key; "" for no value.
type Settings = dict[str, str]

NAME = "name"
STRATEGY = "strategy"
STRATEGY_TARGET = "strategy._target_"
STRATEGY_VARIANT = "strategy.optimiser"
# Settings that a report adds: the last round of an unfinished run, the length that the schedule of
# an extended run was made for, the superseded rules of a run, and the version of the user's
# code. No name stands for them.
UNFINISHED = "unfinished"
SCHEDULED_FOR = "scheduled_for"
SUPERSEDED_RULES = "superseded_rules"
CODE = "code"
REPORT_KEYS = (UNFINISHED, SCHEDULED_FOR, SUPERSEDED_RULES, CODE)
# The number of a version of the data, and that of a run whose settings and seed another has too.
DATA_VERSION = "dataset.contents"
REPEAT = "repeat"
# Runs that differ in these keys use different examples, so their metrics are not comparable.
DATASET_KEYS = ("dataset", "dataset._target_", "dataset.path")
# Most items that a note lists.
MAX_LISTED = 4
# Texts within a list that need no quotes: names and paths.
_PLAIN_WORD = re.compile("(?!(true|false|null|nan|inf)$)[a-z_/][a-z0-9_./-]*", re.IGNORECASE)


def format_setting_value(value: Any) -> str:
    """Format a config value canonically, as it would be typed in an override.

    >>> [*map(format_setting_value, [1.0, 0.1, None, [4, "a", "b, c"]])]
    ['1', '0.1', '', "[4,a,'b, c']"]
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


def _format_nested_value(value: Any) -> str:
    if not isinstance(value, str) or _PLAIN_WORD.fullmatch(value):
        return "null" if value is None else format_setting_value(value)
    quoted = format_setting_value(value).replace("'", "\\'")
    return f"'{quoted}'"


def flatten_config_to_strings(config: Mapping[str, Any]) -> Settings:
    """Return every value of a configuration as text, by its dotted key.

    >>> flatten_config_to_strings({"K": 8, "model": {"hidden": [4, 3]}})
    {'K': '8', 'model.hidden': '[4,3]'}
    """
    return {key: format_setting_value(value) for key, value in flatten(config).items()}


def get_root_key(key: str) -> str:
    """Return the top-level config group of a key, such as "model" for "model.hidden"."""
    return key.partition(".")[0].partition("@")[0]


def get_row_values(row: Settings, keys: Iterable[str]) -> tuple[str, ...]:
    """Return the values of `keys` in a row of settings."""
    return tuple(row[key] for key in keys)


def group_rows(rows: Sequence[Settings], keys: Sequence[str]) -> dict[tuple[str, ...], list[int]]:
    """Return the indices of the rows with each combination of values, in order of appearance."""
    indices = dict[tuple[str, ...], list[int]]()
    for index, row in enumerate(rows):
        indices.setdefault(get_row_values(row, keys), []).append(index)
    return indices


def count_combinations(rows: Sequence[Settings], keys: Sequence[str]) -> int:
    """Count the distinct combinations of values that the rows have for `keys`."""
    return len({get_row_values(row, keys) for row in rows})


def is_determined(rows: Sequence[Settings], key: str, sources: Sequence[str]) -> bool:
    """Return whether rows that agree in the keys `sources` always have the same value of `key`."""
    return count_combinations(rows, [*sources, key]) == count_combinations(rows, sources)


def list_varied_keys(rows: Sequence[Settings]) -> list[str]:
    """Return the keys whose values differ between rows, except those that repeat another key.

    These are a key that follows from `name` if all rows are named, a `GROUP._target_` that follows
    from the option of GROUP, and a nested key such as `strategy.lr` that equals `lr` in all rows.

    >>> list_varied_keys([{"name": "A", "lr": "1", "H": "1"}, {"name": "B", "lr": "2", "H": "1"}])
    ['name']
    >>> rows = [{"loss": "mse", "loss._target_": "a"}, {"loss": "own", "loss._target_": "b"}]
    >>> list_varied_keys(rows)
    ['loss']
    """

    def repeats_another_key(key: str) -> bool:
        group, _, last = key.rpartition(".")
        if last == "_target_":
            return group in rows[0] and is_determined(rows, key, [group])
        return bool(group) and all(row[key] == row.get(last) for row in rows)

    varied = [key for key in rows[0] if len({row[key] for row in rows}) > 1]
    varied = [key for key in varied if not repeats_another_key(key)]
    if NAME not in varied or not all(row[NAME] for row in rows):
        return varied
    kept = (NAME, *REPORT_KEYS)
    return [key for key in varied if key in kept or not is_determined(rows, key, [NAME])]


def shorten_keys(keys: Sequence[str]) -> dict[str, str]:
    """Map each dotted key to its last part, or to itself if the last parts are not distinct.

    >>> shorten_keys(["partition.alpha", "K"])
    {'partition.alpha': 'alpha', 'K': 'K'}
    """
    last = [key.rpartition(".")[2] for key in keys]
    return dict(zip(keys, last if len(set(last)) == len(last) else keys, strict=True))


def build_labels_from_settings(
    rows: Sequence[Settings], prefixes: Mapping[str, str] | None = None
) -> list[str]:
    """Return a short label for each row of settings, made of the values that set it apart.

    A label starts with the row's `name`, if names differ. It omits empty values, and a `_target_`
    that follows from the option. `prefixes` has the text before each key's values, or "key=".

    >>> rows = [{"K": "4", "partition.alpha": "1"}, {"K": "4", "partition.alpha": "5"}]
    >>> build_labels_from_settings(rows)
    ['alpha=1', 'alpha=5']
    """
    keys = sorted(list_varied_keys(rows), key=lambda key: key != NAME)
    prefixes = prefixes or {key: f"{x}=" for key, x in shorten_keys(keys).items()} | {NAME: ""}
    keys_by_name = {"": {*keys}}
    for name in {row.get(NAME, "") for row in rows} - {""}:
        named = [row for row in rows if row[NAME] == name]
        keys_by_name[name] = {NAME, *REPORT_KEYS, *list_varied_keys(named)}
    # For each key `GROUP._target_`, the options of GROUP that occur with only one path.
    implying_options = {key: set[str]() for key in keys}
    for key in keys:
        group, _, last = key.rpartition(".")
        if last == "_target_" and group in rows[0]:
            paths = Counter(option for option, _ in group_rows(rows, [group, key]))
            implying_options[key] = {option for option, count in paths.items() if count == 1}
    texts = {key: _shorten_numbers({row[key] for row in rows}) for key in keys}

    def build_label(row: Settings) -> str:
        return "  ".join(
            prefixes[key] + texts[key][row[key]]
            for key in keys
            if key in keys_by_name[row.get(NAME, "")]
            and row[key]
            and row.get(key.rpartition(".")[0]) not in implying_options[key]
        )

    return [build_label(row) or "default" for row in rows]


def abridge_list(texts: Sequence[str]) -> str:
    """Join texts with commas; a long list is cut off and ends in "and N more"."""
    if len(texts) <= MAX_LISTED:
        return ", ".join(texts)
    return f"{', '.join(texts[: MAX_LISTED - 1])} and {len(texts) - MAX_LISTED + 1} more"


def _shorten_numbers(values: set[str]) -> dict[str, str]:
    """Round long numbers to 4 significant digits, unless that makes two values equal."""
    short = {value: f"{float(value):.4g}" if is_number(value) else value for value in values}
    short = {value: min(value, text, key=len) for value, text in short.items()}
    return short if len({*short.values()}) == len(short) else {value: value for value in values}
