"""A repr that stays the same when a released dataclass gains keyword-only fields."""

from dataclasses import fields
from typing import Any


def stable_repr(self: Any) -> str:
    """A dataclass's `__repr__` that omits the keyword-only fields that have their defaults.

    The digest of a run is taken over reprs, and stored runs must keep their digests.
    """
    shown = [
        f"{each.name}={getattr(self, each.name)!r}"
        for each in fields(self)
        if each.repr and not (each.kw_only and getattr(self, each.name) == each.default)
    ]
    return f"{type(self).__qualname__}({', '.join(shown)})"
