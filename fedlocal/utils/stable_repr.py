"""A repr that stays the same when a released dataclass gains keyword-only fields."""

from dataclasses import fields
from typing import Any


def stable_repr(value: Any) -> str:
    """Return the repr of a dataclass without the keyword-only fields that have their defaults.

    The digest of a run is taken over reprs, and stored runs must keep their digests.
    """
    shown = [
        f"{each.name}={getattr(value, each.name)!r}"
        for each in fields(value)
        if each.repr and not (each.kw_only and getattr(value, each.name) == each.default)
    ]
    return f"{type(value).__qualname__}({', '.join(shown)})"
