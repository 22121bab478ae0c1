"""Find the parts of a run that need every update or old client state in memory, not only sums."""

from collections.abc import Iterator
from typing import cast

import torch
from torch import Tensor

from fedlocal.rounds.cohorts.population import InProcessPopulation
from fedlocal.rounds.extensions.attack import ByzantineAttack
from fedlocal.rounds.extensions.availability import AvailabilityFilter, Failures
from fedlocal.rounds.extensions.base import Extension, has_synchronous_rounds
from fedlocal.rounds.extensions.columns import Diagnostics, KnownMinimum, TrainedTokens
from fedlocal.rounds.extensions.deadline import BusyClientFilter, DeadlineCutoff, QuorumCutoff
from fedlocal.rounds.extensions.guard import GuardExtension, SkipBadUpdates, StopOnDivergence
from fedlocal.rounds.extensions.order import (
    AdapterStackTraffic,
    EpsilonColumn,
    LossPollTraffic,
    MinimumUpdateCheck,
    SamplerFeedback,
)
from fedlocal.rounds.extensions.regions import RegionLinks
from fedlocal.rounds.extensions.server_training import ServerTraining
from fedlocal.rounds.interfaces import GroupRunner, RoundSetup
from fedlocal.rounds.ranks.population import RankPopulation
from fedlocal.rounds.run_state import ServerState, can_deduplicate_region_models
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Correction, InnerOptimiser, Mixing, Round, Strategy
from fedlocal.slots.capabilities import Delegates, ForwardsUpdates, ReadsClippedSum, ReadsSums
from fedlocal.slots.component import Component
from fedlocal.utils.user_code import find_method_owner_with_mixin
from fedlocal.vectors.trees import Tree, is_absent

# Extensions that read no more of an update than its norm and its loss, and no old client state.
# Classes are compared exactly: a subclass, like any extension of a user, may read everything.
STREAMABLE_EXTENSIONS = (
    QuorumCutoff,
    AvailabilityFilter,
    EpsilonColumn,
    Failures,
    GuardExtension,
    KnownMinimum,
    LossPollTraffic,
    RegionLinks,
    SamplerFeedback,
    AdapterStackTraffic,
    ServerTraining,
    BusyClientFilter,
    StopOnDivergence,
    TrainedTokens,
)
# Extensions that may read single updates, but no old client state.
UPDATE_READING_EXTENSIONS = (Diagnostics, ByzantineAttack, DeadlineCutoff)


def can_stream_groups(sim: Simulation) -> bool:
    """Return whether the run's runner yields a synchronous round's results group by group."""
    is_in_process = type(sim.population) in (InProcessPopulation, RankPopulation)
    return is_in_process and has_synchronous_rounds(sim) and isinstance(sim.runner, GroupRunner)


def list_individual_update_readers(sim: RoundSetup) -> list[str]:
    """Name the strategy components and extensions that need individual client updates.

    If there are none, a round can save memory by keeping only a running sum of the updates.
    """
    names = (
        describe_extension(sim, each) for each in sim.extensions if _reads_individual_updates(each)
    )
    return [*dict.fromkeys([*list_components_needing_each_update(sim.strategy), *names])]


def list_old_state_readers(sim: Simulation) -> list[str]:
    """Name the extensions that may need the clients' previous states after local training.

    An example is `guard=skip`, which restores them. Such a run holds old and new states in memory.
    """
    harmless = STREAMABLE_EXTENSIONS + UPDATE_READING_EXTENSIONS
    return [describe_extension(sim, each) for each in sim.extensions if type(each) not in harmless]


def list_client_state_readers(sim: RoundSetup) -> list[str]:
    """Name the extensions that may read the states of all clients in any round.

    If there are any, the ranks of a distributed run must exchange their clients' states.
    """
    # The last two only restore states, which each rank can do for its own clients.
    harmless = ByzantineAttack, DeadlineCutoff, SkipBadUpdates, MinimumUpdateCheck
    readers = (each for each in sim.extensions if type(each) not in harmless)
    return [describe_extension(sim, each) for each in readers if _reads_individual_updates(each)]


def can_store_one_model_per_region(sim: Simulation) -> bool:
    """Return whether a hierarchical run can store one model per region instead of per client.

    The models must be large and equal within each region. The run must also train only a few
    clients at a time, and nothing may read individual updates or previous client states.
    """
    is_read = (
        not can_stream_groups(sim)
        or list_individual_update_readers(sim)
        or list_old_state_readers(sim)
    )
    return (
        can_deduplicate_region_models(sim.strategy, len(sim.clients), len(sim.start))
        and not is_read
    )


def _reads_individual_updates(extension: Extension) -> bool:
    """Return whether an extension may read individual client updates, and not only their sum."""
    if type(extension) is DeadlineCutoff:
        return extension.options.late == "next_round"
    if type(extension) is Diagnostics:
        # The other diagnostics hold an update, a gradient or a model of every client.
        return {*extension.names} != {"staleness"}
    # `MinimumUpdateCheck` only counts the updates.
    return type(extension) not in (*STREAMABLE_EXTENSIONS, MinimumUpdateCheck)


def describe_extension(sim: RoundSetup, extension: Extension) -> str:
    """Name an extension for a message: by its setting, such as "guard=skip", or by its class."""
    if type(extension) is SkipBadUpdates:
        return f"guard={extension.options.mode}"
    settings = {
        Diagnostics: "diagnostics",
        ByzantineAttack: "attack",
        MinimumUpdateCheck: f"mixing={type(sim.strategy.mixing).__name__}",
        DeadlineCutoff: "deadline.late=next_round",
    }
    return settings.get(type(extension), f"the extension {type(extension).__name__}")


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
