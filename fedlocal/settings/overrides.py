"""Read and write overrides such as `lr=0.1`, and apply their values to a configuration.

A clock's values may have units, such as 20Mbit and 20ms, which are converted to plain numbers.
"""

import json
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from functools import cache, lru_cache
from itertools import chain
from pathlib import Path
from typing import Any, TextIO

import yaml
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import OmegaConfBaseException

from fedlocal.settings.known_keys import OPTIONAL_KEYS, is_builtin_target, parse_import_path
from fedlocal.utils.checks import Numbers, parse_bandwidth, parse_seconds
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.text import is_number

# The keys that locate config files: the user's folders, a sweep's copy of conf/, and the
# origin.json of a run that `resume=` continues.
SEARCH_PATH = "hydra.searchpath"
STORED_CONF_KEY = "hydra.stored_conf"
STORED_RUN_KEY = "hydra.stored_run"
PLACE_KEYS = (SEARCH_PATH, STORED_CONF_KEY, STORED_RUN_KEY)
# The keys that make a command write into one folder.
FOLDER_KEYS = ("hydra.sweep.dir", "hydra.run.dir", "hydra.mode")
# The length, such as "steps=60", whose default interval of evaluations a longer job takes.
INTERVAL_OF_KEY = "hydra.interval_of"
# It applies to one command, so no run stores it.
STRICT_KEY = "checkpoint.strict"
# Settings whose values are names or paths, for every option of their group.
STRING_KEYS = re.compile(
    r"name|\+{0,2}(spill|model\.initial_weights|dataset\.(path|preparation|root|test)"
    r"|dataset\.(repo|revision|subset)"
    r"|clock\.(law\.)?path"
    r"|tracking\.(\w+\.)?(entity|experiment|name|project|uri)"
    r"|hydra\.job\.name|hydra\.run\.dir|hydra\.sweep\.(sub)?dir)"
)

# Levels of lists and mappings in a file or an override.
MAX_DEPTH = 100
# Values that the aliases of a YAML file may stand for; OmegaConf copies each.
MAX_ALIASED = 10_000_000
# Stack frames that suffice for Hydra to process one level.
_FRAMES = 30
_QUOTED = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|\\.""")

# The keys of a clock whose values may have units.
PARSERS: dict[str, Callable[[str], Numbers]] = {
    "clock.seconds_per_step": parse_seconds,
    "clock.seconds_per_example": parse_seconds,
    "clock.latency_seconds": parse_seconds,
    "clock.region_latency_seconds": parse_seconds,
    "clock.bandwidth_bytes": parse_bandwidth,
    "clock.region_bandwidth_bytes": parse_bandwidth,
}


def override_key(override: str) -> str:
    """Return the key of an override.

    >>> override_key("+callbacks.note.text=a=b")
    'callbacks.note.text'
    """
    return override.lstrip("+~").partition("=")[0]


def is_under_any_key(key: str, parents: Sequence[str]) -> bool:
    """Return whether a dotted config key is one of `parents`, or is nested in one."""
    return any(key == one or key.startswith((f"{one}.", f"{one}@")) for one in parents)


def is_hydra_override(override: str) -> bool:
    """Return whether an override sets Hydra itself, and no setting of a run."""
    return override_key(override).startswith(("hydra.", "hydra/"))


def drop_transient_overrides(overrides: Sequence[str]) -> list[str]:
    """Return the overrides that a run or a sweep stores."""
    return [one for one in overrides if override_key(one) != STRICT_KEY]


@lru_cache(4096)
def parse_override(override: str) -> Override:
    """Parse an override with Hydra's grammar; raise ValueError if it is nested too deeply."""
    key, _, value = override.partition("=")
    depth = 0
    for bracket in re.findall(r"[][{}()]", _QUOTED.sub("", value)):
        depth += 1 if bracket in "[{(" else -1
        _ensure_recursion_limit(depth, f"the value of {key[:80]}")
    return OverridesParser.create().parse_overrides([override])[0]


def quote_numeric_names(argument: str) -> str:
    """Quote an override's value if it is a name or a path that looks like a number.

    Hydra would otherwise read the folder 2026_12_21 as 20261221.

    >>> quote_numeric_names("hydra.run.dir=2026_12_21")
    "hydra.run.dir='2026_12_21'"
    >>> quote_numeric_names("dataset.path=1e3,data/b")
    "dataset.path='1e3',data/b"
    >>> quote_numeric_names("steps=10_000")
    'steps=10_000'
    """
    key, equals, value = argument.partition("=")
    if not STRING_KEYS.fullmatch(key) or re.search(r"""['"([{]""", value):
        return argument
    return key + equals + ",".join(f"'{x}'" if is_number(x) else x for x in value.split(","))


def quote_for_hydra(path: Path | str) -> str:
    """Return a path quoted for Hydra's grammar, in which many characters are special."""
    # A backslash is special only before a quote, which includes the closing one.
    escaped = re.sub(r"\\+(?='|$)", r"\g<0>\g<0>", str(path)).replace("'", "\\'")
    return f"'{escaped}'"


def format_override_value(value: Any) -> str:
    """Return a value as it is written in an override.

    >>> print(*map(format_override_value, ["mine.Net", "a,b", "1", [{"a": None}, 0.5]]))
    mine.Net 'a,b' '1' [{a:null},0.5]
    """
    if isinstance(value, list):
        return f"[{','.join(map(format_override_value, value))}]"
    if isinstance(value, dict):
        entries = (f"{key}:{format_override_value(each)}" for key, each in value.items())
        return "{" + ",".join(entries) + "}"
    if not isinstance(value, str):
        return json.dumps(value).replace("Infinity", "inf")
    is_word = re.fullmatch(r"(?!(null|true|false|inf|nan)$)[a-z_][\w.]*", value, re.IGNORECASE)
    return value if is_word else quote_for_hydra(value)


def list_overrides(cfg: DictConfig, kind: str = "task") -> list[str]:
    """Return a configuration's overrides as written: those of the run, or with "hydra" Hydra's."""
    written: Any = OmegaConf.to_container(cfg.hydra.overrides[kind])
    return written


def read_search_path(hydra: Mapping[str, Any]) -> list[str]:
    """Return the override for the user's config folders, from Hydra's stored record."""
    sources = hydra["runtime"]["config_sources"]
    # A record may have the folder of --config-dir only among its sources.
    places = [f"file://{one['path']}" for one in sources if one["provider"] == "command-line"]
    places += hydra.get("searchpath") or []
    return [f"{SEARCH_PATH}={format_override_value(places)}"] if places else []


def apply_override(cfg: DictConfig, line: str, overrides: Sequence[str]) -> None:
    """Set or delete a value in place, as Hydra does; `overrides` are all those of the command.

    A nested key with a plus may exist or not. An optional key, and one of the user's own component,
    needs no plus.

    Raises:
        ConfigAttributeError: There is no such key.
        ValueError: The override does not fit the present value.
    """
    override = parse_override(line)
    key, value = override.key_or_group, override.value()
    if override.package is not None:
        raise ValueError(f"{line} chooses an option, but there is no group {key}")
    if override.is_delete():
        if not has_key(cfg, key) or value not in (None, select_value(cfg, key)):
            raise ValueError(f"{line} deletes nothing: there is no such setting")
        delete_key(cfg, key)
        return
    is_replaced = "." not in key and not isinstance(value, dict | list)
    if override.is_add() and is_replaced and select_value(cfg, key) is not None:
        raise ValueError(f"{line} adds a key that exists; write {line[1:]}")
    may_add = line.startswith("+") or key in OPTIONAL_KEYS or key.startswith("scoring.")
    may_add = may_add or (not has_key(cfg, key) and _is_in_own_component(cfg, key, overrides))
    OmegaConf.update(cfg, key, value, merge=True, force_add=may_add)


def _is_in_own_component(cfg: DictConfig, key: str, overrides: Sequence[str]) -> bool:
    """Return whether a key is an argument of a class or function for which no file lists keys."""
    owner = key.rpartition(".")[0]
    typed = [one.partition("=")[2] for one in overrides if override_key(one) == f"{owner}._target_"]
    target = typed[-1].strip("'\"") if typed else select_value(cfg, f"{owner}._target_")
    group = key.partition(".")[0]
    is_dotted = parse_import_path(group, cfg.hydra.runtime.choices.get(group)) is not None
    return is_dotted or bool(owner and target and not is_builtin_target(target))


def select_value(cfg: DictConfig, key: str, default: Any = None) -> Any:
    """Return a dotted key's plain value; `default` if it is missing, or cannot be resolved."""
    try:
        value = OmegaConf.select(cfg, key, default=default)
        return OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value
    except OmegaConfBaseException:
        return default


def has_key(cfg: DictConfig, key: str) -> bool:
    """Return whether a configuration has a dotted key."""
    group, _, name = key.rpartition(".")
    node = OmegaConf.select(cfg, group, throw_on_resolution_failure=False)
    return isinstance(node, DictConfig) and name in node.keys()


def delete_key(cfg: DictConfig, key: str) -> None:
    """Remove a dotted key from a configuration."""
    group, _, name = key.rpartition(".")
    with open_dict(node := OmegaConf.select(cfg, group)):
        del node[name]


def omit_keys(group: DictConfig, keys: Iterable[str]) -> DictConfig:
    """Return a copy of a group without some keys; it may still refer to the other settings."""
    with open_dict(copy := deepcopy(group)):
        for key in {*keys} & {*copy}:
            del copy[key]
    return copy


def flatten_unresolved(cfg: DictConfig) -> dict[str, Any]:
    """Return the unresolved settings by dotted key, without those of Hydra."""
    written: Any = OmegaConf.to_container(cfg, resolve=False)
    return flatten({key: value for key, value in written.items() if key != "hydra"})


def check_yaml_depth(stream: TextIO) -> None:
    """Refuse a YAML file that is too deep, or too large once its aliases are expanded.

    Raises:
        ValueError: It is beyond `MAX_DEPTH` or `MAX_ALIASED`.
        yaml.YAMLError: The file is not valid YAML.
    """

    @cache
    def count_values(node: yaml.Node, depth: int) -> int:
        if isinstance(node, yaml.ScalarNode):
            return 1
        _ensure_recursion_limit(depth, stream.name)
        children = chain(*node.value) if isinstance(node, yaml.MappingNode) else node.value
        return 1 + sum(count_values(child, depth + 1) for child in children)

    try:
        root = yaml.compose(stream, yaml.SafeLoader)
    except RecursionError:
        return _ensure_recursion_limit(MAX_DEPTH + 1, stream.name)
    if root is not None and count_values(root, 1) > MAX_ALIASED:
        raise ValueError(
            f"{stream.name}: its YAML aliases expand to more than {MAX_ALIASED:,} values, which is"
            " the limit; keep large data in a separate file"
        )


def _ensure_recursion_limit(depth: int, name: str) -> None:
    """Increase Python's recursion limit for a nesting depth; raise ValueError if too deep.

    `name` is the file or override that the error message names.
    """
    if depth > MAX_DEPTH:
        raise ValueError(
            f"{name} is nested more than {MAX_DEPTH} levels deep, which is the limit; check its"
            " brackets, or flatten it"
        )
    if depth * _FRAMES > sys.getrecursionlimit() // 2:
        sys.setrecursionlimit(2 * MAX_DEPTH * _FRAMES)


def convert_clock_units(cfg: DictConfig) -> None:
    """Replace the values with units in a built-in clock, so that a run stores only numbers.

    Raises:
        ValueError: A text has no known unit.
    """
    # A user's clock may read texts of its own.
    if not str(select_value(cfg, "clock._target_")).startswith("fedlocal."):
        return
    for key in PARSERS:
        value = select_value(cfg, key)
        if (converted := convert_clock_value(key, value)) != value:
            OmegaConf.update(cfg, key, converted, merge=False)


def convert_clock_value(key: str, value: Any) -> Any:
    """Return a value of one of the keys in `PARSERS`, in seconds or in bytes per second.

    >>> convert_clock_value("clock.bandwidth_bytes", ["20Mbit", 1e5])
    [2500000.0, 100000.0]
    """
    if isinstance(value, list):
        return [convert_clock_value(key, one) for one in value]
    try:
        return PARSERS[key](value) if isinstance(value, str) else value
    except ValueError as error:
        raise ValueError(f"{key}: {error}") from None
