"""Find the members of a variable or an attribute that the user's code may read, from its source."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from math import prod
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn

from fedlocal.runs.record.names import (
    format_plain_value,
    get_module_name,
    is_class_or_function,
    unwrap_omegaconf,
)
from fedlocal.runs.record.syntax import (
    find_function_asts,
    iter_attribute_and_string_names,
    list_free_variables,
)
from fedlocal.utils.user_code import is_user_module

# Attributes of layers that have no effect on the trained weights.
IGNORED_ATTRIBUTES = {
    *vars(nn.Module()),
    "inplace",
    "gradient_checkpointing",
    "use_cache",
    "support_avx512bf16_for_cpu",
    "transformers_version",
}
# Values up to which an array counts as a setting, as class weights do.
_MAX_VALUES = 4096
# Items up to which a container is searched for functions.
_MAX_ITEMS = 32


def find_mentioned_names(*definitions: Any) -> set[str]:
    """Return the attribute names and string literals in the source of user classes or functions.

    Other user code that the definitions refer to is searched too. The result approximates which
    configuration keys the code may read.
    """
    mentions = set[str]()
    visited = dict[int, Any]()
    pending = [*definitions]
    while pending:
        value = pending.pop()
        if id(value) in visited:
            continue
        visited[id(value)] = value
        pending += list_wrapped_definitions(value)
        if isinstance(value, type) and is_user_module(get_module_name(value)):
            pending += [*value.__bases__, *vars(value).values()]
        elif isinstance(value, FunctionType) and is_user_module(get_module_name(value)):
            trees = find_function_asts(value)
            function_mentions = {*iter_attribute_and_string_names(trees)}
            mentions |= function_mentions
            for name in list_free_variables(trees):
                pending += _list_used_module_members(value.__globals__.get(name), function_mentions)
    return mentions


def _list_used_module_members(value: Any, names_in_source: set[str], depth: int = 3) -> list[Any]:
    """Return the members of a user's Python module whose names are in `names_in_source`.

    Members that are user modules too are expanded in turn, down to `depth` levels. Any value other
    than a user's module is returned as `[value]`.
    """
    if not (depth and isinstance(value, ModuleType) and is_user_module(value.__name__)):
        return [value]
    members = [vars(value)[name] for name in names_in_source & vars(value).keys()]
    return [
        one
        for member in members
        for one in _list_used_module_members(member, names_in_source, depth - 1)
    ]


def list_wrapped_definitions(value: Any) -> list[Any]:
    """Return the function that a method, property, `partial` or decorator wraps, in a list.

    For a bound method, the list starts with its object's class. It is empty for any other value.
    """
    if isinstance(value, MethodType):
        return [type(value.__self__), value.__func__]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, partial | cached_property):
        return [value.func]
    if isinstance(value, property):
        return [value.fget]
    is_wrapper = callable(value) and "__wrapped__" in getattr(value, "__dict__", ())
    return [vars(value)["__wrapped__"]] if is_wrapper else []


def walk_referenced_members(
    name: str, value: Any, names_in_source: Collection[str], depth: int = 4
) -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for a variable and the nested members that user code may read.

    `names_in_source` holds the attribute names and strings in that code, and `depth` limits the
    nesting. Unread members are skipped because a resume may change them, such as the number of
    rounds in a configuration.

    >>> [*walk_referenced_members("cfg", {"rounds": 9, "loss": {"mu": 1}}, {"loss", "mu"})][1:]
    [('cfg.loss', {'mu': 1}), ('cfg.loss.mu', 1)]
    """
    value = unwrap_omegaconf(value)
    yield name, value
    if not depth:
        return
    is_unpacked = f"**{name.rpartition('.')[2]}" in names_in_source
    for key, member in _get_referenced_members(value, names_in_source, is_unpacked).items():
        if key not in IGNORED_ATTRIBUTES and not str(key).startswith("_"):
            yield from walk_referenced_members(f"{name}.{key}", member, names_in_source, depth - 1)


def _get_referenced_members(
    value: Any, names_in_source: Collection[str], is_unpacked: bool
) -> Mapping[Any, Any]:
    """Return the members of a value that the user's code may read, by name or index.

    `names_in_source` holds the names in that code. With `is_unpacked`, the code passes the value as
    `**value`, so all members count.
    """
    if isinstance(value, partial):
        return {"func": value.func, **dict(enumerate(value.args)), **value.keywords}
    if isinstance(value, MethodType):
        return _get_referenced_members(value.__self__, names_in_source, is_unpacked=False)
    if isinstance(value, Tensor | ModuleType) or is_class_or_function(value):
        return {}
    if isinstance(value, nn.Module):
        # A module without parameters is a loss or a transform.
        has_parameters = next(value.parameters(), None) is not None
        return {} if has_parameters else vars(value) | dict(value.named_buffers())
    if isinstance(value, list | tuple):
        members = dict(zip(getattr(value, "_fields", range(_MAX_ITEMS)), value, strict=False))
    else:
        members = value if isinstance(value, dict) else getattr(value, "__dict__", {})
    if len(members) > _MAX_VALUES:
        return {}
    is_small = len(members) <= _MAX_ITEMS
    return {
        key: member
        for key, member in members.items()
        if isinstance(key, str | int)
        and (is_unpacked or key in names_in_source or (is_small and is_class_or_function(member)))
    }


def format_comparable_variable(value: Any) -> str | None:
    """Format numbers, strings, their collections and small arrays; return None for other values.

    >>> format_comparable_variable("sum"), format_comparable_variable(Tensor([1]).device)
    ("'sum'", None)
    """
    if type(value) in (Tensor, np.ndarray) and not getattr(value, "requires_grad", False):
        # Sparse and meta tensors, and those that a transform has left behind, have no values.
        with suppress(RuntimeError):
            return format_plain_value(value.tolist()) if prod(value.shape) <= _MAX_VALUES else None
    is_large = isinstance(value, list | tuple) and len(value) > _MAX_VALUES
    return None if is_large else format_plain_value(value)
