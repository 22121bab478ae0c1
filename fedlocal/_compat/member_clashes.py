"""Resolve name clashes between a user's subclass and members added to its base class later.

A field or a helper of a user's class stays the user's: their code finds it by its name, while a run
uses the base class's member of that name. Runs therefore read the members that were added later
through `view_as_base`.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import field, fields, is_dataclass
from inspect import getattr_static, isfunction, signature
from typing import TYPE_CHECKING, Any, TypeVar, cast

from fedlocal._compat.class_cache import cache_by_class
from fedlocal._compat.declared_fields import list_declared_fields
from fedlocal._compat.renames import FIRST_MEMBERS, MEMBERS

T = TypeVar("T")

if TYPE_CHECKING:
    replaceable_property = property
else:

    class replaceable_property:
        """A property that a subclass's field or instance attribute of the same name can shadow."""

        def __init__(self, fget: Callable[[Any], Any]) -> None:
            self.fget = fget
            self.__doc__ = fget.__doc__

        def __get__(self, instance: Any, owner: type | None = None) -> Any:
            """Return the value for an object."""
            return self if instance is None else self.fget(instance)


class BaseMemberView:
    """A proxy for a user's component that hides accidental overrides of base-class members.

    A user's subclass may have a field or helper whose name its fedlocal base class gained in a
    later release. For such a name the proxy returns the base class's member. Real overrides and all
    other public attributes are the component's.
    """

    def __init__(self, component: Any) -> None:
        self._component = component

    def __getattr__(self, name: str) -> Any:
        """Return a public member."""
        if name.startswith("_"):
            raise AttributeError(name)
        kind = type(self._component)
        if name not in find_added_base_members(kind):
            return getattr(self._component, name)
        member = resolve_override_or_base_member(kind, name)
        return member.__get__(self._component, kind) if hasattr(member, "__get__") else member


def view_as_base(component: T) -> T:
    """Return a view of a user's component that hides accidental overrides of base-class members.

    If a field or helper only shares its name with a member that the fedlocal base class gained in a
    later release, the view has the base class's member. Real overrides stay visible. A component
    that cannot have such a clash is returned itself.

    >>> from fedlocal.slots.mixing import WeightedMean
    >>> class Mine(WeightedMean):
    ...     def screen(self, received):
    ...         return received.clamp(-1, 1)
    >>> view_as_base(Mine()).screen((), "updates", None)
    ('updates', ())
    """
    # Read in every local step.
    if _is_clash_free(type(component)):
        return component
    return cast(T, BaseMemberView(component))


@cache_by_class
def find_added_base_members(subclass: type) -> frozenset[str]:
    """Return the public names that fedlocal base classes of `subclass` gained in later releases.

    A user's subclass that was written for the first release may use these names by accident.
    """
    bases = _list_public_base_classes(subclass)
    known = {
        name
        for base in bases
        for name in (*_list_original_members(base), *_get_renamed_members(base))
    }
    return frozenset(n for base in bases for n in vars(base) if n[0] != "_" and n not in known)


@cache_by_class
def resolve_override_or_base_member(subclass: type, name: str) -> Any:
    """Return the definition of the member `name` that fedlocal uses for the subclass `subclass`.

    It is the first real override along the MRO, or else the fedlocal base class's definition. A
    user's dataclass field, or a member of another signature or type, is skipped as an accidental
    name clash.
    """
    base_member = _get_base_member(subclass, name)
    return next(
        vars(base)[name]
        for base in subclass.__mro__
        if name in vars(base)
        and not _is_field(base, name)
        and is_intended_override(vars(base)[name], base_member)
    )


def list_name_clash_warnings(component: Any) -> Iterator[str]:
    """Yield a warning for each member of a user's class that fails to act as an override.

    Only members that the fedlocal base class gained after its first release are checked. The two
    cases are a method that accepts the base method's call but shares no parameter name with it, and
    a flag that is set to True as a field instead of a class attribute.
    """
    kind = type(component)
    if _is_clash_free(kind):
        return
    for name in sorted(find_added_base_members(kind)):
        user_member = getattr_static(kind, name)
        base_member = _get_base_member(kind, name)
        if isfunction(base_member):
            if is_intended_override(
                user_member, base_member, match_parameter_name=False
            ) and not is_intended_override(user_member, base_member):
                call = ", ".join([*signature(base_member).parameters][1:])
                yield (
                    f"{kind.__name__}: {name} is treated as a helper of this class, not as an"
                    f" override; an override needs the signature {name}({call})"
                )
        elif getattr(component, name) is True and getattr(view_as_base(component), name) is False:
            yield (
                f"{kind.__name__}: {name} is treated as a field of this class, not as a flag; to"
                " set the flag, use a plain class attribute"
            )


def is_intended_override(
    definition: Any, base_member: Any, match_parameter_name: bool = True
) -> bool:
    """Return whether a definition overrides the base class's member, or only shares its name.

    A method is an override if it accepts the same call. Any other member is an override if it is a
    property, or a value of the same type.

    Args:
        definition: The subclass's definition.
        base_member: The base class's definition.
        match_parameter_name: Whether a method must have the name of an argument in common, too.
    """
    if isfunction(base_member):
        return _accepts_base_method_call(
            definition, [*signature(base_member).parameters][1:], match_parameter_name
        )
    if hasattr(definition, "__get__"):
        return not callable(definition)
    base_type = (
        base_member.fget.__annotations__.get("return")
        if hasattr(base_member, "fget")
        else type(base_member)
    )
    try:
        return isinstance(definition, base_type) or base_type is float
    except TypeError:
        # `Any`, or a type with parameters.
        return True


def _accepts_base_method_call(
    definition: Any, base_parameters: list[str], match_parameter_name: bool
) -> bool:
    """Return whether a subclass's method accepts the positional call of the base class's method.

    Args:
        definition: The subclass's definition, which may not be callable at all.
        base_parameters: The parameter names of the base class's method, without `self`.
        match_parameter_name: Whether the method must also take `*args`, or have at least one of
            these names at the same position.
    """
    if not callable(definition):
        return False
    try:
        bound_signature = signature(
            definition.__get__(()) if hasattr(definition, "__get__") else definition
        )
        bound_signature.bind(*base_parameters)
    except (TypeError, ValueError):
        return False
    parameters = [*bound_signature.parameters.values()]
    shares_name = any(
        one.name.strip("_") == name for one, name in zip(parameters, base_parameters, strict=False)
    )
    return (
        shares_name
        or not match_parameter_name
        or any(one.kind is one.VAR_POSITIONAL for one in parameters)
    )


def has_direct_override(
    subclass: type, name: str, base_member: Any, match_parameter_name: bool = True
) -> bool:
    """Return whether the body of the class `subclass` overrides the base class's member `name`.

    An inherited definition, a dataclass field, and a member of another signature or type do not
    count.

    Args:
        subclass: The subclass.
        name: The member's name.
        base_member: The base class's definition.
        match_parameter_name: Whether a method must also share a parameter name with the base
            class's method.
    """
    namespace = vars(subclass)
    is_member = name in namespace and name not in list_declared_fields(subclass)
    return is_member and is_intended_override(namespace[name], base_member, match_parameter_name)


def allow_clashing_fields(cls: type) -> None:
    """Patch a new subclass so that its dataclass fields may be named like base-class members.

    This concerns members that a fedlocal base class gained or renamed after its first release,
    whose names a user's class may already have. Without the patch, a field without a default would
    take the member as its default, and a property would refuse the field's value.
    """
    for name in find_added_base_members(cls) & vars(cls).keys():
        if isinstance(member := vars(cls)[name], property):
            setattr(cls, name, replaceable_property(member.fget))
    reserved_names = find_added_base_members(cls).union(
        *map(_get_renamed_members, _list_public_base_classes(cls))
    )
    for name in reserved_names.intersection(list_declared_fields(cls)) - vars(cls).keys():
        setattr(cls, name, field())


@cache_by_class
def _is_clash_free(cls: type) -> bool:
    """Return whether instances of `cls` cannot hide a base-class member by accident.

    Only members that its fedlocal base classes gained after their first release matter. The result
    is False if a field or helper has such a name, or a custom `__init__` might set one.
    """
    members = {name: getattr_static(cls, name) for name in find_added_base_members(cls)}
    has_clash = any(
        _is_field(cls, name) or one is not resolve_override_or_base_member(cls, name)
        for name, one in members.items()
    )
    # A custom `__init__` may set any attribute.
    return not has_clash and signature(cls).parameters.keys() == {each.name for each in fields(cls)}


def _get_base_member(cls: type, name: str) -> Any:
    """Return a member as defined by the most distant fedlocal base class that has it."""
    return next(
        vars(base)[name] for base in reversed(_list_public_base_classes(cls)) if name in vars(base)
    )


def _is_field(cls: type, name: str) -> bool:
    """Return whether `cls` is a dataclass with a field of this name, declared or inherited."""
    return is_dataclass(cls) and any(each.name == name for each in fields(cls))


def _list_public_base_classes(cls: type) -> list[type]:
    """Return the classes in the MRO of `cls` that fedlocal has released for subclassing.

    These are the keys of `FIRST_MEMBERS`, the table of each class's members at its first release.
    """
    return [base for base in cls.__mro__ if _get_qualified_name(base) in FIRST_MEMBERS]


def _list_original_members(cls: type) -> list[str]:
    """Return the member names that a base class had in its first release."""
    return FIRST_MEMBERS[_get_qualified_name(cls)].split()


def _get_renamed_members(kind: type) -> Mapping[str, str]:
    """Return a mapping from a class's legacy member names to the current ones."""
    return MEMBERS.get(_get_qualified_name(kind), {})


def _get_qualified_name(cls: type) -> str:
    """Return the fully qualified name of a class."""
    return f"{cls.__module__}.{cls.__qualname__}"
