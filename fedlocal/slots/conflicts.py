"""Error messages about a guarantee that one part of a run requires and another breaks."""

from fedlocal.slots.component import Component
from fedlocal.slots.custom import find_custom_components
from fedlocal.slots.guarantees import Guarantee

# Wordings that replace the values of the enum, which checkpoints store.
_WORDINGS = {
    Guarantee.PLAIN_MEAN: "the next global model is the weighted mean of the clients' models",
    Guarantee.LOSSLESS_DOWNLINK: "every client receives the global model exactly",
    Guarantee.AVERAGING_SERVER: (
        "a server averages the models of clients that all start from its global model"
    ),
    Guarantee.SCREENED_UPDATES: "every component reads the same updates as the aggregation rule",
}


def describe_guarantee(guarantee: Guarantee) -> str:
    """Return the text of a guarantee in messages."""
    return _WORDINGS.get(guarantee, guarantee.value)


def advise_on_defaults(broken: Guarantee, needing: Component, breaking: Component | None) -> str:
    """Return advice for a user's class whose inherited default causes a conflict, or "".

    Args:
        broken: The guarantee.
        needing: The component that requires it.
        breaking: The component that breaks it; None if the timing does.
    """
    sides = (
        (needing, "requires", "does not need this guarantee"),
        (breaking, "breaks", "keeps this guarantee"),
    )
    return "".join(
        f". {type(part).__name__} inherits `{member}` from {base.__name__}; if it {condition}"
        f" ({broken}), set `{member} = frozenset()` in its class"
        for component, member, condition in sides
        for part in (find_custom_components(component) if component is not None else ())
        if broken in getattr(part, member) and (base := _find_default_owner(type(part), member))
    )


def _find_default_owner(cls: type, member: str) -> type | None:
    """Return the slot's base class if a class inherits a member from it; else None."""
    owner = next(base for base in cls.__mro__ if member in vars(base))
    return owner if owner is not cls and Component in owner.__bases__ else None
