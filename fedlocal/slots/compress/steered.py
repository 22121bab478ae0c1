"""Shifted uplinks that read a part of the server's broadcast."""

from dataclasses import dataclass, field, replace
from typing import ClassVar, NamedTuple

from torch import Tensor

from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.shifted import Shifted
from fedlocal.vectors.trees import Tree


class UplinkControl(NamedTuple):
    """The part of a correction's broadcast that the uplink compressor also reads.

    Attributes:
        value: A tensor of any shape.
    """

    value: Tensor


@dataclass(frozen=True)
class Steered(Shifted):
    """A shifted uplink compressor whose `encode` depends on a value that the server broadcasts.

    Attributes:
        chains: Whether the correction that broadcasts the `UplinkControl` may be chained with others.
        order: The value of the round's `UplinkControl`; set by `bind_uplink_control`.
    """

    chains: ClassVar[bool] = True
    order: Tree = field(default=0.0, repr=False, compare=False, kw_only=True)


def bind_uplink_control(uplink: Compressor, control: Tree) -> Compressor:
    """Return the uplink with the `UplinkControl` from the correction's broadcast, if it needs one.

    Raises:
        ValueError: The uplink needs an `UplinkControl`, and the control contains none.
    """
    if not isinstance(uplink, Steered):
        return uplink
    # A chain has the controls of its parts in a tuple.
    parts = control if isinstance(control, tuple) and uplink.chains else ()
    for part in (control, *parts):
        if isinstance(part, UplinkControl):
            return replace(uplink, order=part.value)
    raise ValueError(
        f"uplink={uplink} works only with the correction of its own method; leave correction= out"
    )
