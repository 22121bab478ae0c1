"""Find the components that read single updates, and the weights of the other components' sums."""

from collections.abc import Iterator
from typing import cast

import torch
from torch import Tensor

from fedlocal.rounds.run_state import ServerState
from fedlocal.slots import Correction, InnerOptimiser, Round, Strategy
from fedlocal.slots.capabilities import Delegates, ForwardsUpdates
from fedlocal.slots.component import Component
from fedlocal.slots.hooks import Hooks
from fedlocal.slots.reads_sums import ReadsClippedSum, ReadsSums
from fedlocal.utils.opt_in import opted_in
from fedlocal.vectors.trees import Tree, is_absent


def list_stack_readers(strategy: Strategy) -> list[str]:
    """Return the components that read single updates, each as `slot=Class`."""
    screens = any(
        map(Hooks(strategy).mixing_overrides, ("screen", "screen_info", "screen_reports"))
    )
    readers = [
        (slot, part)
        for slot, part, hook in _list_upload_readers(strategy)
        if hook is None or hook.needs_stack(part) or (slot == "mixing" and screens)
    ]
    exchanging = _find_overriding_components(strategy.correction, "combine_gradients")
    readers += [
        ("correction", part)
        for part in exchanging
        if opted_in(part, "combine_gradients", ReadsSums) is None
    ]
    if isinstance(strategy.downlink, ForwardsUpdates):
        readers.append(("downlink", strategy.downlink))
    return [*dict.fromkeys(f"{slot}={type(part).__name__}" for slot, part in readers)]


def sum_weights(
    strategy: Strategy, server: ServerState, clients: Tensor, info: Round
) -> list[Tensor]:
    """Return the weights [S] of each sum, for a strategy that reads no single update."""
    if _is_sum_clipped(strategy):
        # All other components read the aggregation rule's result in place of the updates.
        return [torch.ones_like(info.weights)]
    # Buffers of the model are averaged with the weights of the round.
    weights = [] if is_absent(server.buffers) else [info.weights]
    for slot, part, hook in _list_upload_readers(strategy):
        assert hook is not None
        weights += hook.sum_weights(part, server.mixing if slot == "mixing" else (), clients, info)
    return weights


def clipping_norm(strategy: Strategy, server: ServerState) -> float | None:
    """Return the norm to which the aggregation rule clips updates before adding them, if any."""
    mixing = strategy.mixing
    return (
        cast(ReadsClippedSum, mixing).clipping_norm(server.mixing)
        if _is_sum_clipped(strategy)
        else None
    )


def _is_sum_clipped(strategy: Strategy) -> bool:
    return ReadsClippedSum in type(strategy.mixing).__bases__


def _list_upload_readers(strategy: Strategy) -> Iterator[tuple[str, Tree, type[ReadsSums] | None]]:
    """Yield each component that reads the uploads, with its slot and its hook."""
    if _is_sum_clipped(strategy):
        return
    yield "mixing", strategy.mixing, opted_in(strategy.mixing, "mix", ReadsSums)
    for slot in ("correction", "inner"):
        for part in _find_overriding_components(getattr(strategy, slot), "combine"):
            yield slot, part, opted_in(part, "combine", ReadsSums)


def _find_overriding_components(component: Component, method: str) -> Iterator[Component]:
    """Yield the corrections or optimizers in a component that define a method of the server."""
    defined = getattr(type(component), method)
    if (wrapper := opted_in(component, method, Delegates)) is not None:
        for part in wrapper.delegates(cast(Delegates, component)):
            yield from _find_overriding_components(part, method)
    elif defined not in (getattr(base, method, None) for base in (Correction, InnerOptimiser)):
        yield component
