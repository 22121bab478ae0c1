"""Say which of a run's savings exist only on the simulated clock when it is deployed."""

from collections.abc import Iterator

from fedlocal.rounds.extensions.base import has_synchronous_rounds
from fedlocal.rounds.extensions.deadline import DeadlineCutoff, QuorumCutoff
from fedlocal.rounds.extensions.regions import RegionLinks
from fedlocal.rounds.messages.traffic import has_neighbors
from fedlocal.rounds.simulation import Simulation, uses_real_arrival_order
from fedlocal.slots import Mixing, Timing
from fedlocal.slots.capabilities import EncodesMessages
from fedlocal.slots.component import is_shipped_with_fedlocal
from fedlocal.slots.compress import Identity
from fedlocal.slots.mixing.on_graph import EncodedOnGraph


def describe_simulation_only_savings(sim: Simulation) -> str:
    """Return a warning that lists features which save traffic or time only in a simulation.

    For example, gossip saves no traffic on Flower, whose server relays all updates. The result is
    "" if the run uses no such feature.
    """
    savings = ", ".join([*_list_simulated_traffic_savings(sim), *_list_simulated_time_savings(sim)])
    if not savings:
        return ""
    return f"in a deployment, these savings exist only on the simulated clock: {savings}"


def _list_simulated_traffic_savings(sim: Simulation) -> Iterator[str]:
    """Yield a phrase for each feature of the run that saves bytes in simulation, not on Flower."""
    mixing = sim.strategy.mixing
    links = mixing.links(0, len(sim.clients))
    counts_messages = type(mixing).message_counts is not Mixing.message_counts
    if isinstance(mixing, EncodesMessages) or counts_messages:
        cause = "sites send whole updates"
        if isinstance(mixing, EncodedOnGraph) and is_shipped_with_fedlocal(type(mixing)):
            cause += "; see strategy.on_clients=true"
        yield f"the smaller traffic of mixing={type(mixing).__name__} ({cause})"
    if sim.find(RegionLinks):
        yield "regions (every update travels to the one server)"
    elif has_neighbors(sim):
        yield "sending only to neighbors (the server relays all updates)"
        if type(sim.strategy.uplink) is not Identity and not sim.messages.can_send_deltas:
            yield "receiving compressed messages (the server sends dense vectors)"
    elif links is not None:
        yield "rounds without messages (models pass the server in every round)"


def _list_simulated_time_savings(sim: Simulation) -> Iterator[str]:
    """Yield a phrase for each feature of the run that saves time in simulation, not on Flower."""
    if not has_synchronous_rounds(sim) and not uses_real_arrival_order(sim):
        yield "asynchrony (sites wait for the simulated order; see runtime.arrivals=real)"
    if sim.strategy.timing is Timing.OVERLAPPED or sim.strategy.delay:
        yield "overlap (sites send after their local steps)"
    if sim.find(DeadlineCutoff) or sim.find(QuorumCutoff):
        yield "not waiting for stragglers (a round waits up to runtime.timeout_seconds)"
