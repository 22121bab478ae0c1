"""Error messages about a guarantee that one part of a run requires and another breaks."""

from fedlocal.slots.component import Component
from fedlocal.slots.custom import find_custom_components
from fedlocal.slots.guarantees import Guarantee


def format_inherited_conflict_hint(
    violated_guarantee: Guarantee,
    requiring_component: Component,
    violating_component: Component | None,
) -> str:
    """Return advice to append to the error about two incompatible components of a strategy.

    If a user's class causes the conflict through a `requires` or `breaks` that it inherits by
    default, the advice says how to override that member. Otherwise the result is "".

    Args:
        violated_guarantee: The property of the run that is both required and violated.
        requiring_component: The component that requires it.
        violating_component: The component that violates it; None if the strategy's `timing` does.
    """
    sides = (
        (requiring_component, "requires", "does not need this guarantee"),
        (violating_component, "breaks", "keeps this guarantee"),
    )
    return "".join(
        f". {type(part).__name__} inherits `{member}` from {base.__name__}; if it {condition}"
        f" ({violated_guarantee}), set `{member} = frozenset()` in its class"
        for component, member, condition in sides
        for part in (find_custom_components(component) if component is not None else ())
        if violated_guarantee in getattr(part, member)
        and (base := _find_base_defining_default(type(part), member))
    )


def _find_base_defining_default(cls: type, member_name: str) -> type | None:
    """Return the base class from which a component class inherits the default of `member_name`.

    Only direct subclasses of `Component`, such as `Mixing` or `Correction`, count. The result is
    None if the member comes from any other class, or from `cls` itself.
    """
    owner = next(base for base in cls.__mro__ if member_name in vars(base))
    return owner if owner is not cls and Component in owner.__bases__ else None
