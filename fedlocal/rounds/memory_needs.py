"""Find the parts of a run that need every update, or every old client state, in memory."""

from fedlocal.rounds.extensions.attack import ByzantineAttack
from fedlocal.rounds.extensions.availability import AvailabilityFilter
from fedlocal.rounds.extensions.base import Extension, has_synchronous_rounds
from fedlocal.rounds.extensions.deadline import BusyClientFilter, DeadlineCutoff
from fedlocal.rounds.extensions.diagnostics import Diagnostics
from fedlocal.rounds.extensions.faults import Failures
from fedlocal.rounds.extensions.guard import GuardExtension, SkipBadUpdates, StopOnDivergence
from fedlocal.rounds.extensions.implicit import (
    EpsilonColumn,
    LossPollTraffic,
    MinimumUpdateCheck,
    SamplerFeedback,
)
from fedlocal.rounds.extensions.known_minimum import KnownMinimum
from fedlocal.rounds.extensions.quorum import QuorumCutoff
from fedlocal.rounds.extensions.regions import RegionLinks
from fedlocal.rounds.extensions.server_training import ServerTraining
from fedlocal.rounds.extensions.stacks import AdapterStackTraffic
from fedlocal.rounds.extensions.tokens import TrainedTokens
from fedlocal.rounds.population import InProcessPopulation
from fedlocal.rounds.ranks.population import RankPopulation
from fedlocal.rounds.region_rows import can_deduplicate_region_models
from fedlocal.rounds.round_setup import RoundSetup
from fedlocal.rounds.runtime_interface import GroupRunner
from fedlocal.rounds.simulation import Simulation
from fedlocal.rounds.sum_readers import list_components_needing_each_update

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
