"""Check asynchronous runs whose updates arrive in a live or recorded order, not a simulated one."""

from collections.abc import Iterator
from dataclasses import replace

from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.clock.arrivals import EventKind, RealClock, StoredClock, has_live_arrivals
from fedlocal.rounds.extensions.attack import ByzantineAttack
from fedlocal.rounds.extensions.base import list_overridden_hooks
from fedlocal.rounds.extensions.order import list_custom_extensions
from fedlocal.rounds.extensions.regions import RegionLinks
from fedlocal.rounds.in_flight import count_resting_clients
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Timing
from fedlocal.slots.capabilities import GroupsArrivals, ScalesSteps
from fedlocal.slots.period.adaptive import find_period_of_type
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import format_count
from fedlocal.vectors.trees import leaves

log = get_logger(__name__)


def prepare_measured_async_run(sim: AnySimulation) -> AnySimulation:
    """Check an asynchronous run whose client updates arrive at measured, not simulated, times.

    The times are measured live (`runtime.arrivals=real`), or replayed from an earlier run
    (`clock=arrivals`).

    Returns:
        For a replay, the run limited to the rounds that were recorded; otherwise the run unchanged.

    Raises:
        ValueError: The run uses a feature that real arrival times do not support.
    """
    if not isinstance(sim.clock, RealClock):
        return sim
    key = "runtime.arrivals=real" if has_live_arrivals(sim.clock) else "clock=arrivals"
    if not isinstance(sim, Simulation) or sim.strategy.timing is not Timing.ASYNCHRONOUS:
        raise ValueError(
            f"{key} needs an asynchronous strategy, such as async_local_sgd, fedasync or fedbuff"
        )
    if obstacle := next(_list_unsupported_features(sim), None):
        raise ValueError(f"{key} does not support {obstacle}")
    if isinstance(sim.clock, StoredClock):
        return _limit_rounds_to_recording(sim, sim.clock)
    _reject_monitored_client_metrics(sim)
    return sim


def _list_unsupported_features(sim: Simulation) -> Iterator[str]:
    """Yield a description of each feature of an asynchronous run that needs simulated timing.

    These features are refused if client updates arrive in a live or recorded order.
    """
    strategy = sim.strategy
    if sim.find(RegionLinks):
        yield "regions, whose servers exist only on the simulated clock"
    for kind in (GroupsArrivals, ScalesSteps):
        if (layer := find_period_of_type(strategy.period, kind)) is not None:
            yield f"period={type(layer).__name__}, which reads the simulated times of the clients"
    if count_resting_clients(sim):
        yield "strategy.concurrency below the number of clients"
    if strategy.companion is not None:
        yield "a personalized model beside the global model (companion)"
    if sim.find(ByzantineAttack):
        yield "a simulated attack"
    for extension in list_custom_extensions(sim):
        for hook in list_overridden_hooks(extension, "examples", "arrive"):
            yield f"the hook {hook} of the extension {type(extension).__name__}"
    for component in (strategy.inner, strategy.correction):
        if next(leaves(component.control(sim.start)), None) is not None:
            yield f"{type(component).__name__}, whose state the server sends with the model"


def _reject_monitored_client_metrics(sim: Simulation) -> None:
    """Raise ValueError if a run with `runtime.arrivals=real` monitors a `client_*` metric.

    The clients of such a run evaluate only the final model. Their metrics therefore cannot decide
    when to stop, which round is the best, or how many local steps to take.
    """
    watched = {
        "goal.metric": sim.goal.column if sim.goal.is_set else None,
        "checkpoint.best": sim.keep_best.column if sim.keep_best else None,
        "period.loss": sim.period.column,
    }
    for key, column in watched.items():
        if column and column.startswith("client_"):
            raise ValueError(
                f"runtime.arrivals=real does not support {key}={column}, because the sites score"
                " only the final model; use local_loss, or a test set on the server"
            )


def _limit_rounds_to_recording(sim: Simulation, clock: StoredClock) -> Simulation:
    """Limit a replay of recorded asynchronous updates to the rounds that the recording covers.

    A round takes as many of the updates in `clock` as the run has clients.

    Raises:
        ValueError: The recording has more clients than the run, or less than one round.
    """
    num_clients = len(sim.clients)
    max_client_id = max((event.client for event in clock.events), default=0)
    if max_client_id >= num_clients:
        raise ValueError(
            f"the stored order has at least {max_client_id + 1} clients, and the run"
            f" K={num_clients}"
        )
    senders = [event.client for event in clock.events if event.kind is EventKind.ARRIVAL]
    rounds = min(sim.rounds, len(senders) // num_clients)
    if rounds == 0:
        raise ValueError(
            f"the stored order has fewer arrivals than one round of K={num_clients} needs"
        )
    if silent := sorted(set(range(num_clients)) - set(senders[: rounds * num_clients])):
        log.warning("the stored order has no update of the clients %s; check K", silent)
    is_too_short = rounds < sim.rounds
    # A run with a goal may not need the missing rounds; `ShortReplayCheck` warns if it does.
    if is_too_short and not (sim.goal.ends_run or sim.max_steps):
        log.warning("the run ends with its stored order, after %s", format_count(rounds, "round"))
    return replace(sim, rounds=rounds, clock=replace(clock, is_too_short=is_too_short))
