"""Asynchronous rounds that follow real events, as they happen or from an earlier run's file.

The state of such a run is a function of its events, so a deployment, its resume and its simulation
share this code.

A request's `round_index` is the number of exchanges that the server had applied at its dispatch. It
seeds the client's draws and gives the server's round for schedules. An abandoned request and its
successor have the same number only if they carry the same model, so a node can use the number to
name the state that a request leaves.
"""

from abc import ABC, abstractmethod
from time import perf_counter

import numpy as np

from fedlocal.rounds.asynchronous import (
    ClientExchange,
    InFlight,
    apply_async_update,
    init_in_flight_state,
    plan_async_training,
    record_arrival,
    record_dispatch,
    run_round_of_async_updates,
)
from fedlocal.rounds.clock.arrivals import Event, EventKind, StoredClock
from fedlocal.rounds.cohorts.cohort import plan_local_steps
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.run_state import RoundPlan, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.machine.device import read_synchronized_time
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Key of the number of applied events in `RunState.extensions`.
_EVENT_COUNT_KEY = "applied events"


class EventSource(ABC):
    """Interface of remote clients whose real timing drives an asynchronous run.

    It supplies the run's events, such as a request being sent or an update arriving, as they
    happen. An implementer is also a `Population`, whose `train` returns an update that has already
    arrived.
    """

    @abstractmethod
    def await_event(self, sim: Simulation, state: RunState) -> Event:
        """Wait for the next event, and return it once it is stored."""


def run_round_in_arrival_order(
    sim: Simulation, state: RunState
) -> tuple[RunState, Row, RoundRecord]:
    """Run one asynchronous round, applying updates in their real order of arrival.

    The order comes from live clients, or is replayed from an earlier run. A round ends after as
    many updates as the run has clients.

    Returns:
        The run's next state, the round's row of metrics, and its record of steps and bytes.
    """
    if state.round_index == 0:
        _warn_of_size_mismatch(sim)
        state = state._replace(in_flight=init_in_flight_state(sim, state))
    return run_round_of_async_updates(sim, state, _apply_events_until_arrival)


def count_processed_events(state: RunState) -> int:
    """Return how many events an asynchronous run with real arrival times has processed so far.

    An event is a training request being sent, answered or abandoned.
    """
    return dict(state.extensions).get(_EVENT_COUNT_KEY, 0)


def list_busy_clients(state: RunState) -> list[int]:
    """Return the ids of the clients whose update an asynchronous server is still waiting for."""
    return np.flatnonzero(np.isfinite(state.in_flight.arrives)).tolist()


def choose_async_local_steps(sim: Simulation, state: RunState, client: int) -> int:
    """Return the number of local steps to request from a client now, in an asynchronous run."""
    return int(plan_local_steps(sim, state.period, state.round_index, np.array([client]))[0])


def record_sent_request(sim: Simulation, state: RunState, event: Event) -> RunState:
    """Return the state with a record that `event.client` was sent the model and began to train.

    `event` is a dispatch event of an asynchronous run. The request stays open until the client's
    update arrives or is abandoned.
    """
    in_flight = record_dispatch(sim, state, event.client, event.steps, arrival_time=event.seconds)
    is_client = np.arange(len(sim.clients)) == event.client
    in_flight = in_flight._replace(
        done=np.where(is_client, in_flight.exchanges, in_flight.done),
        taken=np.where(is_client, state.steps, in_flight.taken),
    )
    return state._replace(in_flight=in_flight)


def rebuild_pending_request(state: RunState, client: int) -> tuple[RunState, RoundPlan]:
    """Rebuild the inputs of the training request that a client of an asynchronous run works on.

    Returns:
        The run's state with the global model and round index that the client was sent, and a plan
        in which only this client trains.
    """
    members = np.array([client])
    plan = plan_async_training(state.in_flight, members)
    server = state.server._replace(anchor=state.in_flight.models.take(members))
    return state._replace(round_index=plan.round_index, server=server), plan


def _warn_of_size_mismatch(sim: Simulation) -> None:
    """Warn if a client's dataset size differs from that in the run whose arrivals are replayed."""
    stored_sizes = sim.clock.sizes if isinstance(sim.clock, StoredClock) else ()
    for client, (stored, current) in enumerate(zip(stored_sizes, sim.clients.counts, strict=False)):
        if stored is not None and abs(stored - current) > 0.5:
            log.warning(
                "client %d trains on %d examples, but had %d in the run whose order this run"
                " follows; check the order of the clients, their data and evaluate.clients",
                client,
                round(current),
                round(stored),
            )
            return


def _apply_events_until_arrival(
    sim: Simulation, state: RunState
) -> tuple[RunState, ClientExchange]:
    """Process an asynchronous run's events until a client's update arrives, and apply that update.

    The events before the arrival send or abandon training requests.
    """
    began = perf_counter()
    while True:
        event = _take_event(sim, state)
        extensions = {**dict(state.extensions), _EVENT_COUNT_KEY: count_processed_events(state) + 1}
        state = state._replace(extensions=extensions, sim_seconds=event.seconds)
        if event.kind is EventKind.ARRIVAL:
            break
        apply_event = record_sent_request if event.kind is EventKind.DISPATCH else _abandon_request
        state = apply_event(sim, state, event)
    # The reply has arrived; a replay computes it by training now.
    clients, answers = sim.population.train(sim, *rebuild_pending_request(state, event.client))
    assert answers.uploads is not None
    seconds = read_synchronized_time(sim.start.device) - began
    state = state._replace(clients=clients, training_seconds=state.training_seconds + seconds)
    state, exchange, has_stepped = apply_async_update(
        sim, state, event.client, answers.uploads, answers.noise
    )
    return record_arrival(state, event.client, has_stepped), exchange


def _take_event(sim: Simulation, state: RunState) -> Event:
    """Return an asynchronous run's next event: a request being sent, answered or abandoned.

    A live run waits for the event. A replay reads it from the recorded events, but gives each
    request this run's number of local steps, and warns once if the recorded number differs.
    """
    if not isinstance(sim.clock, StoredClock):
        assert isinstance(sim.population, EventSource)
        return sim.population.await_event(sim, state)
    event = sim.clock.events[count_processed_events(state)]
    if event.kind is not EventKind.DISPATCH:
        return event
    steps = choose_async_local_steps(sim, state, event.client)
    if steps != event.steps:
        sim.once(_warn_of_step_mismatch)
    return event._replace(steps=steps)


def _warn_of_step_mismatch(sim: Simulation) -> None:
    """Warn that the numbers of local steps differ from the run whose arrivals are replayed."""
    log.warning(
        "this run takes other numbers of local steps than the run whose order it follows, so"
        " sim_seconds does not describe it; check H, batch_size and the clients' data"
    )


def _abandon_request(sim: Simulation, state: RunState, event: Event) -> RunState:
    """Return the state in which the asynchronous server no longer waits for `event.client`.

    If the event's kind is `RESET`, the client also returns to its initial state.
    """
    in_flight: InFlight = state.in_flight
    arrives = in_flight.arrives.copy()
    arrives[event.client] = np.inf
    clients = state.clients
    if event.kind is EventKind.RESET:
        clients = sim.population.revert(clients, sim.population.init(sim), np.array([event.client]))
    return state._replace(clients=clients, in_flight=in_flight._replace(arrives=arrives))
