"""Find the members of a configuration that the user's code may read, from its source."""

from functools import cached_property, partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

from fedlocal.runs.record.names import get_module_name
from fedlocal.runs.record.syntax import (
    find_function_asts,
    iter_attribute_and_string_names,
    list_free_variables,
)
from fedlocal.utils.user_code import is_user_module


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
