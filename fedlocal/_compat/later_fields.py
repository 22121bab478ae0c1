"""Let a user's subclass keep the names of fields that its released base class gained later.

A subclass that replaces the computation of the base class and defines such a name uses the name
for its own purpose, and the base class computes as if the field had its default. A subclass that
only sets another default for the field means the base class's field.
"""

import logging
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, fields, make_dataclass
from functools import cache
from inspect import isfunction
from typing import Any

log = logging.getLogger(__name__)

# Attribute of a subclass that uses the name of a later field for its own purpose.
_HAS_CLASH = "_fedlocal_has_field_clash"
# Attribute of an instance from `share_later_fields`.
_IS_SHARED = "_fedlocal_shares_fields"


@dataclass(frozen=True, eq=False)
class LaterFields:
    """The keyword-only fields that a dataclass gained after its release.

    Attributes:
        base: The dataclass.
        methods: Its methods that a subclass overrides to replace the computation.
    """

    base: type
    methods: Sequence[str]

    def read(self, instance: Any, name: str) -> Any:
        """Return a later field as the base class means it."""
        is_taken = self.is_taken(type(instance), name) and not hasattr(instance, _IS_SHARED)
        return getattr(self.base if is_taken else instance, name)

    def is_taken(self, kind: type, name: str) -> bool:
        """Return whether a subclass uses the name of a later field for its own purpose."""
        return name in _find_taken_names(self, kind)

    def adapt_subclass(self, kind: type) -> None:
        """Keep the later fields from hiding or reordering the members of a new subclass."""
        taken, annotated = _find_taken_names(self, kind), _list_annotated(kind)
        if taken:
            setattr(kind, _HAS_CLASH, True)
        for name in sorted(taken & {*vars(kind), *annotated}):
            if not any(_reads(one, name) for one in _list_subclasses(self.base, kind)):
                log.warning(
                    "%s: %s is treated as a member of this class, so %s does not read it in a new"
                    " run; to set it for %s, give it as an argument and do not define it in the"
                    " class",
                    *(kind.__name__, name, self.base.__name__, self.base.__name__),
                )
            if name not in annotated:
                setattr(kind, name, _ProtectedMember(vars(kind)[name], getattr(self.base, name)))
        if taken.intersection(annotated[1:]):
            # A dataclass takes the order of its arguments from its most distant base.
            first = [one.name for one in fields(kind) if one.name not in _list_later(self.base)]
            order = [(name, object) for name in dict.fromkeys([*first, *annotated])]
            kind.__bases__ += (make_dataclass("FieldOrder", order, frozen=True),)


def share_later_fields(instance: Any) -> Any:
    """Return an object whose base class and subclass read the same later fields, as in 0.5."""
    if not hasattr(type(instance), _HAS_CLASH) or hasattr(instance, _IS_SHARED):
        return instance
    shared = copy(instance)
    vars(shared)[_IS_SHARED] = True
    return shared


class _ProtectedMember:
    """A method, property or constant that the base class's `__init__` cannot replace."""

    def __init__(self, member: Any, field_default: Any) -> None:
        self._member = member
        self._field_default = field_default

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        member = self._field_default if hasattr(instance, _IS_SHARED) else self._member
        return member.__get__(instance, owner) if hasattr(member, "__get__") else member

    def __set__(self, instance: Any, value: Any) -> None:
        pass


@cache
def _find_taken_names(later: LaterFields, kind: type) -> frozenset[str]:
    """Return the later names that are defined by a class with an own computation, or for one."""
    subclasses = _list_subclasses(later.base, kind)
    computing = [one for one in subclasses if vars(one).keys() & {*later.methods}]
    return frozenset(
        name
        for name in _list_later(later.base)
        if any(_defines(one, name) for one in subclasses)
        and any(_defines(one, name) or _reads(one, name) for one in computing)
    )


def _list_later(base: type) -> list[str]:
    return [one.name for one in fields(base) if one.kw_only]


def _list_subclasses(base: type, kind: type) -> list[type]:
    return [one for one in kind.__mro__ if one not in base.__mro__]


def _list_annotated(kind: type) -> list[str]:
    """Return the fields that a class declares itself, in order."""
    hints = vars(kind).get("__annotations__", {})
    return [
        name
        for name, hint in hints.items()
        if "ClassVar" not in str(hint) and "KW_ONLY" not in str(hint)
    ]


def _defines(kind: type, name: str) -> bool:
    return name in vars(kind) or name in _list_annotated(kind)


def _reads(kind: type, name: str) -> bool:
    """Return whether a method of a class mentions an attribute; generated methods do not count."""
    methods = (one for key, one in vars(kind).items() if isfunction(one) and key[:2] != "__")
    return any(name in one.__code__.co_names for one in methods)
