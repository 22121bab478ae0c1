"""A repr that stays the same when a released dataclass is renamed or gains keyword-only fields."""

from collections.abc import Callable
from dataclasses import fields
from typing import Any, TypeVar

Value = TypeVar("Value")

_STORED_NAMES: dict[type, str] = {}


def stable_repr(self: Any) -> str:
    """Return a dataclass's repr, omitting the keyword-only fields that have their default values.

    Assign this function as `__repr__`. A saved run is identified by a hash of its components'
    reprs, which must not change when a later release adds an optional field.
    """
    shown = [
        f"{each.name}={getattr(self, each.name)!r}"
        for each in fields(self)
        if each.repr and not (each.kw_only and getattr(self, each.name) == each.default)
    ]
    return f"{_STORED_NAMES.get(type(self), type(self).__qualname__)}({', '.join(shown)})"


def stored_as(legacy_name: str) -> Callable[[type[Value]], type[Value]]:
    """Return a class decorator that makes a renamed dataclass keep `legacy_name` in its repr.

    A saved run is identified by a hash of its components' reprs, which a rename must not change.
    """

    def decorate(kind: type[Value]) -> type[Value]:
        _STORED_NAMES[kind] = legacy_name
        kind.__repr__ = stable_repr
        return kind

    return decorate


def get_checkpoint_class_name(value: object) -> str:
    """Return the class name under which an object appears in checkpoints.

    This is the old name for a renamed class that has `@stored_as`, and otherwise the current name.
    """
    return _STORED_NAMES.get(type(value), type(value).__name__)
