"""Find the components that need individual client updates, and those that need only sums."""

from collections.abc import Iterator
from typing import cast

import torch
from torch import Tensor

from fedlocal.rounds.run_state import ServerState
from fedlocal.slots import Correction, InnerOptimiser, Mixing, Round, Strategy
from fedlocal.slots.capabilities import Delegates, ForwardsUpdates
from fedlocal.slots.component import Component
from fedlocal.slots.reads_sums import ReadsClippedSum, ReadsSums
from fedlocal.utils.opt_in import find_method_owner_with_mixin
from fedlocal.vectors.trees import Tree, is_absent


def list_components_needing_each_update(strategy: Strategy) -> list[str]:
    """Name the strategy's components that need individual client updates, not only their sums.

    Each name has the form "field=Class", with the component's field in `Strategy`. If there are
    none, the server can sum the updates as they arrive instead of stacking them in memory.
    """
    screening_hooks = ("screen", "screen_info", "screen_reports")
    kind = type(strategy.mixing)
    screens = any(getattr(kind, name) is not getattr(Mixing, name) for name in screening_hooks)
    readers = [
        (slot, component)
        for slot, component, hook in _list_upload_readers(strategy)
        if hook is None or hook.needs_stack(component) or (slot == "mixing" and screens)
    ]
    gradient_readers = _find_overriding_components(strategy.correction, "combine_gradients")
    readers += [
        ("correction", component)
        for component in gradient_readers
        if find_method_owner_with_mixin(component, "combine_gradients", ReadsSums) is None
    ]
    if isinstance(strategy.downlink, ForwardsUpdates):
        readers.append(("downlink", strategy.downlink))
    return [*dict.fromkeys(f"{slot}={type(component).__name__}" for slot, component in readers)]


def list_sum_weights(
    strategy: Strategy, server: ServerState, clients: Tensor, info: Round
) -> list[Tensor]:
    """Return one vector of client weights [S] for each weighted sum that the strategy will need.

    With these weights, the uploads of the S `clients` can be summed as they arrive instead of
    stored. Call it only for a strategy that reads no individual updates.
    """
    if _reads_only_clipped_sum(strategy):
        # All other components read the aggregation rule's result in place of the updates.
        return [torch.ones_like(info.weights)]
    # Buffers of the model are averaged with the weights of the round.
    weights = [] if is_absent(server.buffers) else [info.weights]
    for slot, part, hook in _list_upload_readers(strategy):
        assert hook is not None
        state = server.mixing if slot == "mixing" else ()
        weights += hook.sum_weights(part, state, clients, info)
    return weights


def get_clipping_norm(strategy: Strategy, server: ServerState) -> float | None:
    """Return the norm to which the aggregation rule clips updates before adding them, if any."""
    if not _reads_only_clipped_sum(strategy):
        return None
    return cast(ReadsClippedSum, strategy.mixing).clipping_norm(server.mixing)


def _reads_only_clipped_sum(strategy: Strategy) -> bool:
    """Return whether the aggregation rule reads only the sum of the clipped updates."""
    return ReadsClippedSum in type(strategy.mixing).__bases__


def _list_upload_readers(strategy: Strategy) -> Iterator[tuple[str, Tree, type[ReadsSums] | None]]:
    """Yield the strategy's components that combine the clients' uploads on the server.

    Nothing is yielded if the aggregation rule reads only a sum of clipped updates, as with
    differential privacy, because no other component then sees the uploads.

    Yields:
        The component's field name in `Strategy`, the component, and its class that declares with
        `ReadsSums` that sums suffice, or None if it has no such declaration.
    """
    if _reads_only_clipped_sum(strategy):
        return
    yield "mixing", strategy.mixing, find_method_owner_with_mixin(strategy.mixing, "mix", ReadsSums)
    for slot in ("correction", "inner"):
        for part in _find_overriding_components(getattr(strategy, slot), "combine"):
            yield slot, part, find_method_owner_with_mixin(part, "combine", ReadsSums)


def _find_overriding_components(component: Component, method_name: str) -> Iterator[Component]:
    """Yield a gradient correction or client optimizer if it overrides the base `method_name`.

    If `component` is a wrapper that only delegates the method, the components inside it are
    searched instead, recursively.
    """
    implementation = getattr(type(component), method_name)
    defaults = (getattr(base, method_name, None) for base in (Correction, InnerOptimiser))
    if (wrapper := find_method_owner_with_mixin(component, method_name, Delegates)) is not None:
        for part in wrapper.delegates(cast(Delegates, component)):
            yield from _find_overriding_components(part, method_name)
    elif implementation not in defaults:
        yield component
