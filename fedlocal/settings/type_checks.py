"""Type checks of configuration values against the signatures of the components.

Components check ranges themselves. Types are checked here for all of them, because "abc" < 1 would
raise a TypeError that does not name the key.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from functools import cache
from inspect import Parameter
from pathlib import Path
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from omegaconf import DictConfig, OmegaConf

from fedlocal.data.clients.batches import check_batch_size, is_per_client_batch_size
from fedlocal.methods.method import Method
from fedlocal.objective.objective import ModelOptions
from fedlocal.settings.errors import suggest_key
from fedlocal.settings.known_keys import (
    SHARED_DATASET_KEYS,
    SHARED_MODEL_KEYS,
    SHARED_RATE_KEYS,
    has_custom_dataset_loader,
)
from fedlocal.settings.overrides import convert_clock_units
from fedlocal.settings.targets import locate_target
from fedlocal.utils.checks import check_seed
from fedlocal.utils.user_code import is_fedlocal_module, read_signature

# Integers of the top level: minimum, and an example.
INTEGER_SETTINGS = {
    "K": (1, 8),
    "H": (1, 10),
    "steps": (1, 1000),
    "rounds": (0, 100),
    "batch_size": (0, 32),
    "accumulate": (1, 4),
    "seed": (0, 0),
}
TYPES = {
    "lr": float,
    "participation": float,
    "dtype": str,
    "device": str,
    "precision": str,
    "spill": str | None,
    "stop_at_steps": bool | None,
    "clip_norm": float | None,
    # Privacy accounting reads the stored number.
    "checkpoint.every": int,
}
# Options of the local steps, which personalized models share by default.
SGD_KEYS = ("momentum", "nesterov", "weight_decay")
# Settings of the protocol, which the run applies for a `Method` whose class does not take them.
SHARED_METHOD_KEYS = {"momentum": float, "nesterov": bool, "weight_decay": float, "weights": str}
TYPE_DESCRIPTIONS = {bool: "true or false", int: "a whole number", float: "a number", str: "text"}


def check_config_keys_and_types(cfg: DictConfig) -> None:
    """Check the types of the top-level settings, and the keys and types of every group.

    Raises:
        ValueError: Names the key, what was given and what is allowed.
    """
    for key, (least, example) in INTEGER_SETTINGS.items():
        value = cfg[key]
        if key == "K" and value is None:
            # The data decide.
            continue
        if key == "batch_size" and is_per_client_batch_size(value):
            check_batch_size(value)
        elif not _matches_type_hint(value, int) or value < least:
            raise ValueError(
                f"{key} must be a whole number >= {least}, got {value!r}; for example"
                f" {key}={example}"
            )
    check_seed(cfg.seed)
    convert_clock_units(cfg)
    for key, kind in TYPES.items():
        _check_type(key, OmegaConf.select(cfg, key, throw_on_missing=True), kind)
    for key in sorted(OmegaConf.missing_keys(cfg)):
        raise ValueError(f"{key} must be given; add {key}=... to the command line")
    for key, value in cfg.items():
        _check_node_keys_and_types(str(key), value)


def _check_node_keys_and_types(name: str, group: Any) -> None:
    """Raise ValueError if a config node's keys or value types do not fit its `_target_`.

    Nested nodes are checked recursively. `name` is the dotted key of the node `group`.
    """
    if not isinstance(group, DictConfig):
        return
    hints = _collect_accepted_types(name, group)
    for key in _list_setting_keys(group):
        if key not in hints and Parameter.VAR_KEYWORD not in hints.values():
            near = suggest_key(group, name, key, [*hints])
            # The advice for a usual name may be this very key.
            near = "" if f" {name}.{key}=" in near else near
            raise ValueError(
                f"{name} has no setting {key}{near}; it takes {', '.join(hints) or 'none'}"
            )
        _check_type(f"{name}.{key}", group[key], hints.get(key, Any))
        _check_node_keys_and_types(f"{name}.{key}", group[key])


def _collect_accepted_types(group_key: str, group: DictConfig) -> dict[str, Any]:
    """Return the type hint of every key allowed in the config node `group`, named `group_key`.

    These are the parameters of its `_target_` and all keys that fedlocal handles itself, including
    optimizer settings for a user's `Method`, and `seed` for a user's loader. Without a `_target_`,
    each present key maps to `Any`.
    """
    if "_target_" not in group:
        return dict.fromkeys(_list_setting_keys(group), Any)
    target = locate_target(group_key, group["_target_"])
    hints = _read_parameter_types(group_key, group["_target_"])
    shared = {}
    if group_key.split(".")[0] == "partition" and "seed" in group.keys():
        # Null means the seed of the run.
        hints["seed"] = int | None
    if group_key == "partition" and is_bins_key_builtin(group):
        hints["bins"] = int | None
    elif group_key == "companion":
        # Null means the value of the method's local steps.
        hints |= {key: hints[key] | None for key in SGD_KEYS if key in hints}
    elif group_key == "model":
        # The group has options of the run in addition to the model's arguments.
        hints |= get_type_hints(ModelOptions) | {"initial_weights": str | None}
        shared = SHARED_MODEL_KEYS
    elif group_key == "dataset":
        hints["validation_fraction"] = float
        seed = {"seed": int | None} if has_custom_dataset_loader(group) else {}
        shared = SHARED_DATASET_KEYS | seed
    elif group_key == "rate":
        shared = SHARED_RATE_KEYS
    elif group_key == "strategy" and is_method_class(target):
        shared = SHARED_METHOD_KEYS
    return hints | {k: v for k, v in shared.items() if not can_take_parameter(group_key, group, k)}


def select_shared_settings(
    group_key: str, group: DictConfig, keys: Iterable[str]
) -> dict[str, Any]:
    """Return a group's values of those `keys` that fedlocal applies, as its `_target_` does not."""
    given = (key for key in keys if key in group.keys())
    return {key: group[key] for key in given if not can_take_parameter(group_key, group, key)}


def is_bins_key_builtin(partition_config: DictConfig) -> bool:
    """Return whether fedlocal handles `partition.bins`: unless the scheme takes `bins` itself."""
    # The keywords of `partition=flwr` belong to its partitioner.
    is_flower = str(partition_config._target_).startswith("fedlocal.")
    return is_flower or not can_take_parameter("partition", partition_config, "bins")


def list_accepted_keys(group_key: str, group: DictConfig, given_keys: Sequence[str]) -> list[str]:
    """Return the keys allowed in the config node `group`, whose dotted name is `group_key`.

    If its `_target_` takes `**kwargs`, any key is allowed, so `given_keys` are included too.
    """
    hints = _collect_accepted_types(group_key, group)
    return [*hints, *given_keys] if Parameter.VAR_KEYWORD in hints.values() else [*hints]


def is_method_class(target: Any) -> bool:
    """Return whether a `_target_` is `fedlocal.Method` or a subclass."""
    return isinstance(target, type) and issubclass(target, Method)


def _list_setting_keys(group: DictConfig) -> list[str]:
    """Return the keys of a group, except those that begin with an underscore."""
    return [str(key) for key in group if not str(key).startswith("_")]


def can_take_parameter(group_key: str, group: DictConfig, key: str) -> bool:
    """Return whether the `_target_` of a config node has a parameter `key`, or takes `**kwargs`."""
    hints = _read_parameter_types(group_key, group["_target_"])
    return key in hints or Parameter.VAR_KEYWORD in hints.values()


def _read_parameter_types(group_key: str, path: str) -> dict[str, Any]:
    """Return the type hint of each parameter; `**kwargs` maps to `Parameter.VAR_KEYWORD`."""
    target = locate_target(group_key, path)
    # A cache would keep a user's module alive after the next job has imported it again.
    is_ours = is_fedlocal_module(str(getattr(target, "__module__", "")))
    return dict((_read_hints if is_ours else _read_hints.__wrapped__)(target))


@cache
def _read_hints(target: Any) -> dict[str, Any]:
    try:
        parameters = read_signature(target).parameters
    except ValueError:
        # Some C functions have no signature; their arguments are passed on unchecked.
        return {"keywords": Parameter.VAR_KEYWORD}
    hints = {}
    # Only a type checker may be able to resolve the annotations of user code.
    with suppress(NameError, TypeError):
        is_plain_class = isinstance(target, type) and not is_dataclass(target)
        hints = get_type_hints(target.__init__ if is_plain_class else target)
    return {
        key: parameter.kind if parameter.kind == Parameter.VAR_KEYWORD else hints.get(key, Any)
        for key, parameter in parameters.items()
    }


def _check_type(key: str, value: Any, hint: Any) -> None:
    """Raise ValueError, naming the key and the allowed types, if a value does not fit a hint."""
    if _matches_type_hint(value, hint):
        return
    kinds = _list_allowed_types(hint)
    words = dict.fromkeys(_describe_type(kind) for kind in kinds)
    allowed = " or ".join(word for word in words if word) or "another kind of value"
    message = f"{key} must be {allowed}, got {value!r}"
    if any(_get_item_type(kind) in (str, Any) for kind in kinds):
        # Show how to write the value as a list of strings.
        items = value if isinstance(value, Sequence) and not isinstance(value, str) else [value]
        if not items or not all(isinstance(each, str | int | float) for each in items):
            message += f"; for example {key}=[head]"
        elif all(isinstance(each, str) for each in items):
            message += f"; for example {key}=[{','.join(items)}]"
        else:
            quoted = ",".join(f'"{each}"' for each in items)
            message += f"; quote numbers: '{key}=[{quoted}]'"
    raise ValueError(message)


def _describe_type(type_hint: Any) -> str:
    """Return a type in words, such as "a whole number"; "" if there are no words for it."""
    if not (item := _get_item_type(type_hint)):
        return TYPE_DESCRIPTIONS.get(type_hint, "")
    description = _describe_type(item)
    return f"a list in which each item is {description}" if description else "a list"


def _matches_type_hint(value: Any, hint: Any) -> bool:
    """Return whether a config value fits a type hint; an int fits float, and a str fits Path."""
    kinds = _list_allowed_types(hint)
    if Any in kinds:
        return True
    if isinstance(value, Mapping):
        # A nested component is checked on its own.
        return "_target_" in value or any((get_origin(x) or x) in (dict, Mapping) for x in kinds)
    if isinstance(value, Sequence) and not isinstance(value, str):
        items = [_get_item_type(kind) for kind in kinds if _get_item_type(kind)]
        return any(all(_matches_type_hint(one, item) for one in value) for item in items)
    accepted_by = {int: {int, float}, str: {str, Path}}
    return bool(accepted_by.get(type(value), {type(value)}) & set(kinds))


def _list_allowed_types(hint: Any) -> tuple[Any, ...]:
    """Return the members of a union, or the types of the values of a Literal."""
    if get_origin(hint) is Literal:
        return tuple(type(value) for value in get_args(hint))
    if get_origin(hint) in (Union, UnionType):
        return tuple(kind for member in get_args(hint) for kind in _list_allowed_types(member))
    return (hint,)


def _get_item_type(type_hint: Any) -> Any:
    """Return the type of the items of a list or tuple, None for other types."""
    sequences = (list, tuple, Sequence)
    return get_args(type_hint)[0] if get_origin(type_hint) in sequences else None
