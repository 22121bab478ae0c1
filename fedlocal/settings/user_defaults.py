"""Let the defaults of a user's method replace the command's defaults of `lr` and `H`."""

from annotationlib import Format, get_annotations
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import takewhile
from typing import Any

from omegaconf import DictConfig

from fedlocal.settings.known_keys import is_builtin_target
from fedlocal.settings.overrides import delete_key, flatten_unresolved, select_value
from fedlocal.settings.targets import locate_target
from fedlocal.utils.user_code import is_fedlocal_module, read_signature

# The arguments that the command passes, each with its key and the group of its schedules.
_ARGUMENTS = {"lr": ("lr", "rate"), "period": ("H", "period")}


def adopt_method_defaults(cfg: DictConfig, stated_keys: Collection[str]) -> None:
    """Give `lr` and `H` the defaults of the user's `cfg.strategy`, unless they are stated.

    A default that is no number, such as a schedule, applies because the argument is not passed.
    """
    path = select_value(cfg, "strategy._target_")
    if path is None or is_builtin_target(path):
        return
    written = flatten_unresolved(cfg)
    for name, (key, group) in _ARGUMENTS.items():
        if key in stated_keys or written.get(f"strategy.{name}") != f"${{{key}}}":
            continue
        default = None
        # Building the run reports a target that cannot be imported.
        with suppress(ValueError):
            default = find_written_default(locate_target("strategy", path), name)
        if isinstance(default, int | float):
            # A configuration holds no subclass, such as NumPy's float.
            cfg[key] = float(default) if isinstance(default, float) else default
        elif default is not None and cfg.get(group) is None:
            delete_key(cfg, f"strategy.{name}")


def find_written_default(target: Callable[..., Any], name: str) -> Any:
    """Return the default of an argument in the user's function or classes; None without one."""
    if not isinstance(target, type):
        return _read_default(target, name)
    for cls in takewhile(lambda one: not is_fedlocal_module(one.__module__), target.__mro__):
        members = vars(cls)
        default = _read_default(members["__init__"], name) if "__init__" in members else None
        # The constructor of a dataclass repeats the fields of its base classes.
        field = members.get("__dataclass_fields__", {}).get(name)
        is_repeated = field is not None and default is field.default
        is_own = not is_repeated or name in get_annotations(cls, format=Format.STRING)
        if default is not None and is_own:
            return default
        if isinstance(members.get(name), int | float):
            return members[name]
    return None


def _read_default(function: Callable[..., Any], name: str) -> Any:
    parameter = read_signature(function).parameters.get(name)
    return None if parameter is None or parameter.default is parameter.empty else parameter.default
