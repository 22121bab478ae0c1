"""Mark the server's momentum in a component's state, so that a short round can scale it."""

from annotationlib import Format, get_annotations
from typing import Annotated

from torch import Tensor

from fedlocal.vectors.trees import Tree

# The type of a field of a named tuple that accumulates the updates of whole rounds.
RoundMomentum = Annotated[Tensor, "momentum of whole rounds"]


def scale_momentum(state: Tree, factor: float) -> Tree:
    """Return a state with each `RoundMomentum` in its nested tuples multiplied by a factor."""
    if not isinstance(state, tuple):
        return state
    parts = [scale_momentum(part, factor) for part in state]
    if not hasattr(state, "_fields"):
        return tuple(parts)
    types = get_annotations(type(state), format=Format.FORWARDREF)
    named = zip(state._fields, parts, strict=True)  # pyright: ignore[reportAttributeAccessIssue]
    return type(state)(
        *(factor * one if types.get(name) == RoundMomentum else one for name, one in named)
    )
