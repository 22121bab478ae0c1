"""The slots of a strategy, one folder each, named like the fields of `Strategy`.

Each slot's folder has the abstract base class and the default component in `base.py`. Only
`Adapters` stands in `strategy.py`, since it rebuilds strategies. A component is a frozen dataclass
with pure methods. Its state is a tree of tensors (usually a NamedTuple) that is passed in and
returned; `()` means "no state".

A component has a client half and a server half: the methods that run on a client, and the methods
that run on the server. Client-side methods operate on one client, with flat parameter vectors [P];
the vmapped runtime adds the client dimension. They therefore must not use `.item()`, branches on
tensor values, in-place changes or random calls.

`fedlocal/rounds/client/client.py` and `fedlocal/rounds/server.py` call these methods, in order.
"""

from typing import TYPE_CHECKING

from fedlocal.utils.imports import create_lazy_exports

if TYPE_CHECKING:
    from fedlocal.slots.capabilities import ReadsSums, SendsStartModel
    from fedlocal.slots.companion.base import Companion
    from fedlocal.slots.component import (
        Component,
        Guarantee,
        Round,
        Switches,
        Timing,
        Updates,
        View,
    )
    from fedlocal.slots.compress.base import Compressor, Field, OptionalField
    from fedlocal.slots.correction.base import Correction
    from fedlocal.slots.inner.base import InnerOptimiser, Rate
    from fedlocal.slots.mixing.base import MessageCounts, Mixing
    from fedlocal.slots.outer.base import OuterOptimiser
    from fedlocal.slots.period.base import Period
    from fedlocal.slots.sampling import Sampling
    from fedlocal.slots.strategy import Strategy
    from fedlocal.vectors.trees import ParamSpec

__all__ = [
    "Companion",
    "Component",
    "Compressor",
    "Correction",
    "Field",
    "Guarantee",
    "InnerOptimiser",
    "MessageCounts",
    "Mixing",
    "OptionalField",
    "OuterOptimiser",
    "ParamSpec",
    "Period",
    "Rate",
    "ReadsSums",
    "Round",
    "Sampling",
    "SendsStartModel",
    "Strategy",
    "Switches",
    "Timing",
    "Updates",
    "View",
]

HOMES = {
    "Companion": "companion.base",
    "Component": "component",
    "Compressor": "compress.base",
    "Correction": "correction.base",
    "Field": "compress.base",
    "Guarantee": "component",
    "InnerOptimiser": "inner.base",
    "MessageCounts": "mixing.base",
    "Mixing": "mixing.base",
    "OptionalField": "compress.base",
    "OuterOptimiser": "outer.base",
    "ParamSpec": "component",
    "Period": "period.base",
    "Rate": "inner.base",
    "ReadsSums": "capabilities",
    "SendsStartModel": "capabilities",
    "Round": "component",
    "Sampling": "sampling",
    "Strategy": "strategy",
    "Switches": "component",
    "Timing": "component",
    "Updates": "component",
    "View": "component",
}

__getattr__, __dir__ = create_lazy_exports(__name__, HOMES)
