"""Hooks that a class opts into by inheriting from their base class."""

from typing import TypeVar

Hook = TypeVar("Hook")


def find_opted_in_class(value: object, method: str, hook: type[Hook]) -> type[Hook] | None:
    """Return the class that defines `method` for `value` if `hook` is its direct base; else None.

    A subclass that overrides the method does not inherit the hook, which describes the code that
    the subclass has replaced.
    """
    owner = next((kind for kind in type(value).__mro__ if method in vars(kind)), object)
    return owner if hook in owner.__bases__ else None  # type: ignore[return-value]
