"""Say which of a run's savings exist only on the simulated clock when it runs on ranks."""

from collections.abc import Iterator, Sequence

from fedlocal.rounds.extensions.base import has_synchronous_rounds
from fedlocal.rounds.extensions.deadline import DeadlineCutoff
from fedlocal.rounds.extensions.quorum import QuorumCutoff
from fedlocal.rounds.extensions.regions import RegionLinks
from fedlocal.rounds.ranks.exchange import Exchange, find_overlap_obstacle
from fedlocal.rounds.ranks.message_sizes import measure_rank_message_size
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Timing
from fedlocal.slots.capabilities import EncodesMessages
from fedlocal.slots.inner.desynced import get_optimizer_sync_intervals


def describe_simulated_savings(
    sim: Simulation,
    exchange: Exchange,
    state_readers: Sequence[str],
    keeps_updates_on_device: bool = False,
) -> str:
    """Return a notice of the savings that a distributed run only simulates; "" if there are none.

    The reported bytes and simulated time may benefit from features, such as compression, that do
    not speed up the real communication between the run's processes (ranks).

    Args:
        sim: The run.
        exchange: What the ranks send each other, and when.
        state_readers: Names of the features that force ranks to exchange all client states in every
            round; the notice lists them too.
        keeps_updates_on_device: See `Ranks`.
    """
    parts = []
    if savings := [
        *_list_simulated_byte_savings(sim, exchange, keeps_updates_on_device),
        *_list_simulated_time_savings(sim, exchange),
    ]:
        parts.append(f"these savings exist only on the simulated clock: {', '.join(savings)}")
    if state_readers:
        parts.append(f"all client states travel in every round, for {', '.join(state_readers)}")
    return f"between ranks, {'; '.join(parts)}" if parts else ""


def _list_simulated_byte_savings(
    sim: Simulation, exchange: Exchange, keeps_updates_on_device: bool
) -> Iterator[str]:
    """Yield a phrase for each feature that lowers the reported bytes but not the real traffic.

    An example is compression, if the ranks of a distributed run exchange dense sums anyway.
    """
    mixing = sim.strategy.mixing
    size = sim.once(measure_rank_message_size)
    if not size.fits_layout:
        yield "bit packing (the uplink's layout does not hold the values of its messages)"
    elif size.shortest < sim.start.nbytes:
        if exchange.form == "sums" and keeps_updates_on_device:
            yield "compression (the GPUs of one host send a dense sum)"
        elif exchange.form == "sums":
            yield "compression (ranks send a dense sum, as all messages together may be larger)"
        elif size.is_packed and (exchange.form == "states" or keeps_updates_on_device):
            yield "bit packing (messages travel as tensors)"
    elif sim.messages.can_send_deltas:
        yield "the compressed broadcast (ranks exchange only updates)"
    if isinstance(mixing, EncodesMessages) or mixing.polls:
        yield f"the smaller traffic of mixing={type(mixing).__name__} (ranks send whole updates)"
    if get_optimizer_sync_intervals(sim.strategy.inner):
        yield "rarer averaging of optimizer states (they travel in every round)"
    if sim.find(RegionLinks):
        yield "regions (all ranks exchange updates in every round)"
    elif has_synchronous_rounds(sim) and (links := mixing.links(0, len(sim.clients))) is not None:
        if links.sum() < len(sim.clients) * (len(sim.clients) - 1):
            yield "having few or no neighbors (every rank receives all updates)"


def _list_simulated_time_savings(sim: Simulation, exchange: Exchange) -> Iterator[str]:
    """Yield a phrase for each feature that lowers the simulated time but not the real time.

    An example is a deadline for stragglers, since a distributed round waits for all ranks anyway.
    """
    if not has_synchronous_rounds(sim):
        yield "asynchrony (ranks follow the simulated order of arrivals)"
    is_overlapped = sim.strategy.timing is Timing.OVERLAPPED or sim.strategy.delay
    if is_overlapped and not exchange.overlaps:
        yield f"overlap ({find_overlap_obstacle(sim) or 'updates travel with the states'})"
    if sim.find(DeadlineCutoff) or sim.find(QuorumCutoff):
        yield "not waiting for stragglers (a round waits for all ranks)"
