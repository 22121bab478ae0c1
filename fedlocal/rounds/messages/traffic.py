"""The bytes that each client sends and receives in a synchronous round."""

from typing import NamedTuple

import numpy as np

from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.messages.formats import count_unsent_bytes
from fedlocal.rounds.messages.packing import OVERHEAD, count_optional_bytes, nbytes
from fedlocal.rounds.run_state import RoundPlan, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Timing
from fedlocal.slots.capabilities import EncodesMessages, TracksDirection
from fedlocal.slots.mixing.own_controls import has_per_client_part
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import Tree

# Key in `RunState.extensions` of a run that counts bytes as versions before 0.6 did.
LEGACY_COUNT = "legacy byte count"
# Position of the correction's part in an upload's reports and in a broadcast's controls.
_CORRECTION_INDEX = 1
# The bytes that some clients send, and those that they receive.
Traffic = tuple[IntArray, IntArray]


class ServerBytes(NamedTuple):
    """Bytes between a client and the server, without headers, if models bypass the server.

    Attributes:
        reports: Bytes that a client uploads in addition to its model, with all optional parts.
        optional: Bytes of these optional parts.
        controls: Bytes that the server broadcasts, such as control variates.
        exchanges: Whether clients exchange gradients with the server before the local steps.
    """

    reports: int = 0
    optional: int = 0
    controls: int = 0
    exchanges: bool = False


def traffic(sim: Simulation, plan: RoundPlan, uploads: IntArray) -> Traffic:
    """Return the bytes that each sampled client sends and receives in a round, both [I].

    Args:
        sim: The run.
        plan: Plan of the round.
        uploads: Length of each client's upload, [I]; 0 for a client that sends none.
    """
    strategy = sim.strategy
    formats = sim.messages
    count = len(sim.clients)
    links = strategy.mixing.links(plan.round_index, count)
    if links is None:
        return _count_centralized_traffic(sim, plan, uploads)
    # Clients send their models to their neighbors in the cohort, and their reports to a server.
    served = sim.once(measure_server_bytes)
    shortest = formats.upload.shortest - (served.reports - served.optional)
    reports = np.clip(uploads - shortest, 0, served.reports)
    among_them = links if len(uploads) == count else links[plan.invited][:, plan.invited]
    each = _count_encoded_bytes(sim, uploads - reports)
    if strategy.correction.needs_gradient_exchange and not served.exchanges:
        # The legacy count sends the gradients to the neighbors.
        each, _ = _add_gradient_traffic(sim, plan, each, each)
    return _add_server_traffic(
        sim, plan, reports, up=among_them.sum(1) * each, down=each @ among_them
    )


def _count_centralized_traffic(sim: Simulation, plan: RoundPlan, uploads: IntArray) -> Traffic:
    """Return the bytes sent and received by clients that exchange models only with the server."""
    strategy = sim.strategy
    formats = sim.messages
    unsent = count_unsent_bytes(strategy, formats, plan.round_index)
    if isinstance(strategy.downlink, TracksDirection) and plan.round_index == 0:
        # The first direction is zero.
        model_layout, _ = formats.whole.layout
        unsent += count_optional_bytes(model_layout, formats.model.sample.dtype)
    up = _count_encoded_bytes(sim, uploads)
    down = formats.broadcast_nbytes(plan.current) - unsent
    exchanges = strategy.correction.needs_gradient_exchange
    return _add_gradient_traffic(sim, plan, up, down) if exchanges else (up, down)


def count_polled_traffic(
    sim: Simulation, plan: RoundPlan, record: RoundRecord, before: Tree, after: Tree
) -> Traffic | None:
    """Return each client's sent and received bytes if the aggregation rule decides who sends.

    The result is None for any other rule.

    Args:
        sim: The run.
        plan: Plan of the round.
        record: Record of the round.
        before: State of the aggregation rule before the round.
        after: State after it.
    """
    counts = sim.strategy.mixing.message_counts(before, after)
    if counts is None:
        return None
    flag = sim.messages.flag.nbytes
    model = sim.messages.model.nbytes
    up = counts.flags_up * flag + counts.models_up * model
    down = counts.flags_down * flag + counts.models_down * model
    reports = sim.once(measure_server_bytes).reports * (record.steps > 0)
    of_record = plan._replace(invited=record.clients)
    return _add_server_traffic(sim, of_record, reports, up[record.clients], down[record.clients])


def measure_server_bytes(sim: Simulation) -> ServerBytes:
    """Measure a client's traffic with the server in a round, excluding models and headers."""
    formats = sim.messages
    dtype = sim.start.dtype
    _, reports_layout = formats.upload.layout
    _, controls_layout = formats.whole.layout
    # The last part, the number of targets, belongs to the update.
    reports = list(reports_layout[:-1])
    controls = list(controls_layout)
    if has_per_client_part(controls[_CORRECTION_INDEX]) and has_neighbors(sim):
        # Each client computes its own control variate from the reports of its neighbors.
        reports[_CORRECTION_INDEX] = ()
        controls[_CORRECTION_INDEX] = ()
    return ServerBytes(
        reports=nbytes(tuple(reports), dtype) - OVERHEAD,
        optional=count_optional_bytes(tuple(reports), dtype),
        controls=nbytes(tuple(controls), dtype) - OVERHEAD,
        exchanges=sim.strategy.correction.needs_gradient_exchange,
    )


def is_legacy_count_different(sim: Simulation) -> bool:
    """Return whether versions before 0.6 counted other bytes for this run."""
    mixing = sim.strategy.mixing
    if sim.strategy.timing is Timing.ASYNCHRONOUS or measure_server_bytes(sim) == ServerBytes():
        return False
    first = mixing.init(sim.start, len(sim.clients))
    if mixing.message_counts(first, first) is not None:
        return True
    return any(mixing.links(index, len(sim.clients)) is not None for index in range(sim.rounds))


def restore_byte_counting(sim: Simulation, state: RunState) -> Simulation:
    """Return the run with legacy byte counting if the resumed state uses it."""
    if LEGACY_COUNT not in state.extensions:
        return sim
    return sim.with_computed(measure_server_bytes, ServerBytes())


def has_neighbors(sim: Simulation) -> bool:
    """Return whether clients are on a graph, which may have no link in some rounds."""
    mixing = sim.strategy.mixing
    links = mixing.links(0, len(sim.clients))
    return hasattr(mixing, "graph") or (links is not None and bool(links.sum()))


def _count_encoded_bytes(sim: Simulation, uploads: IntArray) -> IntArray:
    """Adjust upload sizes for an aggregation rule that encodes the messages itself."""
    mixing = sim.strategy.mixing
    x = sim.start
    if not isinstance(mixing, EncodesMessages):
        return uploads
    own = mixing.layout(len(x))
    exact = sim.strategy.uplink.layout(len(x))
    return uploads + nbytes(own, x.dtype) - nbytes(exact, x.dtype)


def _add_server_traffic(
    sim: Simulation, plan: RoundPlan, reports: IntArray, up: IntArray, down: IntArray
) -> Traffic:
    """Add server traffic to the clients' bytes: reports, broadcast and gradient exchange."""
    served = sim.once(measure_server_bytes)
    if served.reports:
        up = up + reports + OVERHEAD * (reports > 0)
    if served.controls:
        down = down + served.controls + OVERHEAD
    return _add_gradient_traffic(sim, plan, up, down) if served.exchanges else (up, down)


def _add_gradient_traffic(
    sim: Simulation, plan: RoundPlan, up: IntArray, down: IntArray
) -> Traffic:
    """Add the gradient exchange: a model to all sampled clients, a gradient from each member."""
    vector = sim.messages.model.nbytes
    return up + vector * np.isin(plan.invited, plan.members), down + vector
