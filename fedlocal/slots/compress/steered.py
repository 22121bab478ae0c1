"""Shifted uplinks that read a part of the server's broadcast."""

from dataclasses import dataclass, field, replace
from typing import ClassVar, NamedTuple

from torch import Tensor

from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.shifted import Shifted
from fedlocal.vectors.trees import Tree


class UplinkControl(NamedTuple):
    """A tensor that the server broadcasts to steer how clients encode their uploads.

    A gradient correction wraps its broadcast in this class to pass it to a `Steered` compressor.

    Attributes:
        value: A tensor of any shape, such as MARINA's flag that requests uncompressed gradients.
    """

    value: Tensor


@dataclass(frozen=True)
class Steered(Shifted):
    """Base class of uplink compressors whose encoding depends on a value from the server.

    In MARINA, for example, the value tells clients whether to compress in this round. The
    strategy's gradient correction broadcasts it as an `UplinkControl`.

    Attributes:
        chains: Whether that correction may be combined with others in a `Chain`.
        order: The value broadcast for the current round; set by `bind_uplink_control`.
    """

    chains: ClassVar[bool] = True
    order: Tree = field(default=0.0, repr=False, compare=False, kw_only=True)


def bind_uplink_control(uplink: Compressor, control: Tree) -> Compressor:
    """Return a copy of a `Steered` compressor that holds the value the server broadcast for it.

    Args:
        uplink: The compressor of uploads. It is returned unchanged unless it is `Steered`, that is,
            unless its encoding depends on a value from the server.
        control: What the server broadcast for the gradient correction in this round. The value is
            taken from the `UplinkControl` in it.

    Raises:
        ValueError: The compressor needs an `UplinkControl`, and `control` contains none.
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
