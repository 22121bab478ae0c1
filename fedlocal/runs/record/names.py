"""Name classes and functions, and format plain values, for the entries of a record."""

import sys
from enum import Enum
from typing import Any

import numpy as np
import torch
from torch import nn

from fedlocal.runs.record.record import digest_text
from fedlocal.utils.user_code import SCRIPT_NAMES, get_top_level_package, is_fedlocal_module

_SCALARS = type(None), int, float, complex, str, bytes, range, np.dtype, torch.dtype
_LIBRARIES = {*sys.stdlib_module_names, "numpy", "torch"}
# Stored digests and `_target_`s fix the names in this module, although no package exports them.
_LOSSES_MODULE = "fedlocal.objective.losses"
# Characters from which a text is replaced by its beginning and a digest.
_TEXT_LENGTH_LIMIT = 100


def format_plain_value(value: Any) -> str | None:
    """Return the text of a number, a string or a collection of them; None for any other value.

    >>> format_plain_value((np.float32(0.5), {"b", "a"})), format_plain_value([object()])
    ("[0.5, ['a', 'b']]", None)
    """
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, np.generic):
        return repr(value.item())
    if isinstance(value, _SCALARS):
        return abbreviate_with_digest(repr(value))
    if not isinstance(value, list | tuple | set | frozenset):
        return None
    items = list[str]()
    for item in value:
        if (text := format_plain_value(item)) is None:
            return None
        items.append(text)
    ordered = items if isinstance(value, list | tuple) else sorted(items)
    return abbreviate_with_digest(f"[{', '.join(ordered)}]")


def unwrap_omegaconf(value: Any) -> Any:
    """Return a container of OmegaConf as a dict or list, and any other value unchanged."""
    if not get_module_name(type(value)).startswith("omegaconf."):
        return value
    from omegaconf import OmegaConf
    from omegaconf.errors import OmegaConfBaseException

    try:
        return OmegaConf.to_container(value, resolve=True)
    except OmegaConfBaseException:
        return OmegaConf.to_container(value)


def abbreviate_with_digest(text: str) -> str:
    """Abbreviate a text of 100 or more characters to its first 30 characters and its digest."""
    return text if len(text) < _TEXT_LENGTH_LIMIT else f"{text[:30]}... {digest_text(text)}"


def is_class_or_function(value: Any) -> bool:
    """Return whether a value is a class or a function."""
    return callable(value) and not isinstance(value, nn.Module) and hasattr(value, "__name__")


def get_module_name(definition: Any) -> str:
    """Return the name of the module that defines a class or function."""
    module = str(getattr(definition, "__module__", None) or "builtins")
    return "__main__" if module in SCRIPT_NAMES else module


def get_full_name(definition: Any) -> str:
    """Return the dotted path of a class or function.

    Submodules of torch, NumPy and the standard library are left out, as in "torch.Linear".
    """
    # Our `strategies` has a longer name if a user's module hides it.
    module_name = get_module_name(definition).replace("fedlocal.strategies.", "strategies.")
    if get_top_level_package(module_name) in _LIBRARIES:
        module_name = get_top_level_package(module_name)
    return f"{module_name}.{getattr(definition, '__qualname__', definition.__name__)}"


def get_stable_name(definition: Any) -> str:
    """Return a name for a class or function that survives refactoring of fedlocal.

    Public definitions of fedlocal get their bare name, and internal ones "built-in" or "part of"
    their strategy. Definitions outside fedlocal get their dotted path.

    >>> from strategies import vrl_sgd
    >>> [get_stable_name(type(part)) for part in (vrl_sgd().inner, vrl_sgd().correction)]
    ['SGD', 'part of vrl_sgd']
    """
    module_name = get_module_name(definition)
    if not is_fedlocal_module(module_name):
        return get_full_name(definition)
    if module_name == _LOSSES_MODULE:
        return definition.__name__
    parts = module_name.split(".")
    for length in range(1, len(parts)):
        if definition.__name__ in vars(sys.modules[".".join(parts[:length])]).get("__all__", ()):
            return definition.__name__
    # The file of a strategy has the strategy's public name.
    return f"part of {parts[-1]}" if "strategies" in parts[:2] else "built-in"
