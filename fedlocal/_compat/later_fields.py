"""Let a user's subclass keep the names of fields that its released base class gained later.

A subclass that replaces the computation of the base class, and defines and reads such a name, uses
the name for its own purpose: the base class computes as if the field had its default. All other
subclasses get ordinary inheritance.
"""

from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import dataclass, fields, make_dataclass
from inspect import isfunction, unwrap
from types import CodeType
from typing import Any

from fedlocal._compat.class_cache import cache_by_class
from fedlocal._compat.declared_fields import list_declared_fields
from fedlocal._compat.nested_parts import map_nested
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Attribute of a subclass that uses the name of a later field for its own purpose.
_HAS_CLASH = "_fedlocal_has_field_clash"
# Attribute of an instance from `copy_with_legacy_field_handling`.
_IS_SHARED = "_fedlocal_shares_fields"
# Attribute of a subclass: the redeclared fields that only 0.6 replaced by these defaults.
_RESTORED = "_fedlocal_restored_fields"
# Generated functions that mention all fields: those of a dataclass, and Python 3.14's annotations.
_GENERATED_METHODS = (
    "__init__",
    "__repr__",
    "__eq__",
    "__hash__",
    "__setattr__",
    "__delattr__",
    "__annotate__",
    "__annotate_func__",
)


@dataclass(frozen=True, eq=False)
class LaterFields:
    """Resolves name clashes between a dataclass's newer fields and its users' subclasses.

    A "later field" is a keyword-only field that was added after the dataclass's first release. A
    user's subclass may already use that name for another purpose. The base class then computes with
    the field's default, and ignores the subclass's value.

    Attributes:
        base: The fedlocal dataclass that gained fields.
        methods: Names of the methods that a subclass overrides to replace the base's computation.
    """

    base: type
    methods: Sequence[str]

    def read(self, instance: Any, name: str) -> Any:
        """Return a later field's value, or its default if the subclass repurposes the name."""
        is_taken = self.is_repurposed(type(instance), name) and not hasattr(instance, _IS_SHARED)
        return getattr(self.base if is_taken else instance, name)

    def is_repurposed(self, kind: type, name: str) -> bool:
        """Return whether a subclass uses the name of a later field for its own purpose."""
        return name in _find_repurposed_names(self, kind)

    def adapt_subclass(self, kind: type) -> None:
        """Keep the later fields from hiding or reordering the members of a new subclass."""
        repurposed = _find_repurposed_names(self, kind)
        annotated = list_declared_fields(kind)
        if repurposed:
            setattr(kind, _HAS_CLASH, True)
        restored = _find_redeclared_names(self, kind) - repurposed
        setattr(kind, _RESTORED, {name: getattr(self.base, name) for name in restored})
        for name in sorted(repurposed):
            is_new = not any(self.is_repurposed(parent, name) for parent in kind.__bases__)
            if is_new and not _is_descriptor(kind, name):
                log.warning(
                    "%(kind)s defines and reads %(name)s, so %(base)s ignores its value in a new"
                    " run. For both classes to use it, as in fedlocal 0.5, remove it from the class"
                    " and pass %(name)s=... as an argument; otherwise rename it",
                    {"kind": kind.__name__, "name": name, "base": self.base.__name__},
                )
            if name in vars(kind) and name not in annotated:
                setattr(kind, name, _ProtectedMember(vars(kind)[name], getattr(self.base, name)))
        if repurposed.intersection(annotated[1:]):
            # A dataclass takes the order of its arguments from its most distant base.
            later_names = _list_fields_added_after_release(self.base)
            original_names = [one.name for one in fields(kind) if one.name not in later_names]
            order = [(name, object) for name in dict.fromkeys([*original_names, *annotated])]
            kind.__bases__ += (make_dataclass("FieldOrder", order, frozen=True),)


def copy_with_legacy_field_handling(instance: Any) -> Any:
    """Return a copy of a user's component that treats clashing field names as release 0.5 did.

    If a user's subclass defines and reads a field that its fedlocal base class gained later, the
    base class normally ignores the value. In the copy, both classes use the value. An instance that
    needs no change is returned itself.
    """
    if not hasattr(type(instance), _HAS_CLASH) or hasattr(instance, _IS_SHARED):
        return instance
    shared = copy(instance)
    vars(shared)[_IS_SHARED] = True
    return shared


def list_fields_ignored_in_0_6(root: Any) -> list[str]:
    """List the fields of users' subclasses whose values release 0.6 ignored, but that apply now.

    This tells whether a resumed run may compute differently than before. Such a field was added to
    a fedlocal base class after its first release, is redeclared by the subclass, and has a
    non-default value.

    Args:
        root: The object to search, with all objects nested in it.

    Returns:
        Sorted names of the form "Class.field".
    """
    field_names = set[str]()

    def visit(part: Any) -> Any:
        for name, default in getattr(type(part), _RESTORED, {}).items():
            if getattr(part, name) != default:
                field_names.add(f"{type(part).__name__}.{name}")
        return part

    map_nested(visit, root)
    return sorted(field_names)


class _ProtectedMember:
    """Descriptor that keeps a subclass's method, property or constant from being overwritten.

    If the base dataclass has gained a field of the same name, its `__init__` assigns to that name.
    This descriptor ignores the assignment.
    """

    def __init__(self, member: Any, field_default: Any) -> None:
        self._member = member
        self._field_default = field_default

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        member = self._field_default if hasattr(instance, _IS_SHARED) else self._member
        return member.__get__(instance, owner) if hasattr(member, "__get__") else member

    def __set__(self, instance: Any, value: Any) -> None:
        pass


@cache_by_class
def _find_repurposed_names(later: LaterFields, subclass: type) -> frozenset[str]:
    """Return the names of newer base-class fields that the subclass `subclass` uses for itself.

    The candidates are the fields that `later.base` gained after its first release. A name counts if
    the subclass replaces the base's computation, declares the name again, and either reads the
    attribute or defines it as a method or property.
    """
    subclasses = _list_mro_without_base(later.base, subclass)
    return frozenset(
        name
        for name in _find_redeclared_names(later, subclass)
        if any(_may_read_attribute(one, name) or _is_descriptor(one, name) for one in subclasses)
    )


def _find_redeclared_names(later: LaterFields, subclass: type) -> frozenset[str]:
    """Return the newer fields of a base class whose names a user's subclass uses for itself.

    For example, a subclass of `CropFlip` may have had its own `rotation` before `CropFlip` gained
    that field. A name counts if the user's classes define it, and if one of them that overrides a
    method in `later.methods` defines or reads it.
    """
    subclasses = _list_mro_without_base(later.base, subclass)
    overriders = [one for one in subclasses if vars(one).keys() & {*later.methods}]
    return frozenset(
        name
        for name in _list_fields_added_after_release(later.base)
        if any(_defines_name(one, name) for one in subclasses)
        and any(
            _defines_name(one, name) or _has_method_using_attribute(one, name) for one in overriders
        )
    )


def _list_fields_added_after_release(base: type) -> list[str]:
    """Return the fields added to a dataclass after its release, which are the keyword-only ones."""
    return [one.name for one in fields(base) if one.kw_only]


def _list_mro_without_base(base: type, subclass: type) -> list[type]:
    """Return the classes in the MRO of `subclass` that are neither `base` nor its ancestors."""
    return [one for one in subclass.__mro__ if one not in base.__mro__]


def _defines_name(cls: type, name: str) -> bool:
    """Return whether the class body declares an attribute or field with this name."""
    return name in vars(cls) or name in list_declared_fields(cls)


def _is_descriptor(cls: type, name: str) -> bool:
    """Return whether the class body defines `name` as a method, property or other descriptor."""
    return hasattr(vars(cls).get(name), "__get__") and name not in list_declared_fields(cls)


def _has_method_using_attribute(cls: type, name: str) -> bool:
    """Return whether a non-dunder method of the class uses the attribute `name`."""
    methods = (one for key, one in vars(cls).items() if isfunction(one) and key[:2] != "__")
    return any(name in one.__code__.co_names for one in methods)


def _may_read_attribute(cls: type, name: str) -> bool:
    """Return whether the code of the class `cls` may read the attribute `name`.

    This is a guess from bytecode. The name must occur, as an identifier or a string, in a method or
    property of the class, or in a user's module-level function that one of them refers to.
    """
    members = (one for key, one in vars(cls).items() if key not in _GENERATED_METHODS)
    functions = (unwrap(getattr(one, "fget", getattr(one, "func", one))) for one in members)
    for method in filter(isfunction, functions):
        words = {*_list_names_and_strings(method.__code__)}
        called = filter(isfunction, map(method.__globals__.get, words))
        user_functions = (one for one in called if not str(one.__module__).startswith("fedlocal."))
        if name in words or any(
            name in _list_names_and_strings(one.__code__) for one in user_functions
        ):
            return True
    return False


def _list_names_and_strings(code: CodeType) -> Iterator[str]:
    """Yield the names and strings in a function, including its lambdas and comprehensions."""
    for one in (*code.co_names, *code.co_consts):
        if isinstance(one, CodeType):
            yield from _list_names_and_strings(one)
        elif isinstance(one, str):
            yield one
