"""A repr that stays the same when a released dataclass is renamed or gains keyword-only fields."""

from collections.abc import Callable
from dataclasses import fields
from typing import Any, TypeVar

Value = TypeVar("Value")

_STORED_NAMES: dict[type, str] = {}


def stable_repr(self: Any) -> str:
    """Return a dataclass's repr without the keyword-only fields that have their defaults.

    The digest of a run is taken over reprs, and stored runs must keep their digests.
    """
    shown = [
        f"{each.name}={getattr(self, each.name)!r}"
        for each in fields(self)
        if each.repr and not (each.kw_only and getattr(self, each.name) == each.default)
    ]
    return f"{_STORED_NAMES.get(type(self), type(self).__qualname__)}({', '.join(shown)})"


def stored_as(name: str) -> Callable[[type[Value]], type[Value]]:
    """Return a decorator that makes a renamed dataclass show its legacy `name` in its repr."""

    def decorate(kind: type[Value]) -> type[Value]:
        _STORED_NAMES[kind] = name
        kind.__repr__ = stable_repr
        return kind

    return decorate


def get_stored_name(value: object) -> str:
    """Return the name that stored runs have for the class of a value."""
    return _STORED_NAMES.get(type(value), type(value).__name__)
