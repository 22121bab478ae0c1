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
from torch import Tensor

from fedlocal.rounds.asynchronous import Exchange, apply_update, run_exchanges
from fedlocal.rounds.clock.arrivals import Event, EventKind, StoredClock
from fedlocal.rounds.cohort import plan_local_steps
from fedlocal.rounds.in_flight import (
    InFlight,
    create_in_flight,
    plan_exchange,
    record_arrival,
    record_dispatch,
)
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.run_state import RoundPlan, RunState, Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.device import read_synchronized_time
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Key of the number of applied events in `RunState.extensions`.
_EVENT_COUNT_KEY = "applied events"


class EventSource(ABC):
    """A population whose live sites determine the order of an asynchronous run's events.

    Its `train` returns an update that has already arrived.
    """

    @abstractmethod
    def await_event(self, sim: Simulation, state: RunState) -> Event:
        """Wait for the next event, and return it once it is stored."""


def run_real_order_round(sim: Simulation, state: RunState) -> tuple[RunState, Row, RoundRecord]:
    """Apply real events until K updates arrive; return the state, metrics and ledger record."""
    if state.round_index == 0:
        _warn_of_size_mismatch(sim)
        state = state._replace(in_flight=create_in_flight(sim, state))
    return run_exchanges(sim, state, _apply_events_until_arrival)


def count_events(state: RunState) -> int:
    """Return the number of events that have led to a state."""
    return dict(state.extensions).get(_EVENT_COUNT_KEY, 0)


def list_busy_clients(state: RunState) -> list[int]:
    """Return the clients that have an open request."""
    return np.flatnonzero(np.isfinite(state.in_flight.arrives)).tolist()


def choose_steps(sim: Simulation, state: RunState, client: int) -> int:
    """Return the local steps of a request that the server dispatches in this state."""
    return int(plan_local_steps(sim, state.period, state.round_index, np.array([client]))[0])


def open_request(sim: Simulation, state: RunState, event: Event) -> RunState:
    """Apply a dispatch event: record that its client received the model and began to train."""
    in_flight = record_dispatch(sim, state, event.client, event.steps, arrival=event.seconds)
    is_client = np.arange(len(sim.clients)) == event.client
    in_flight = in_flight._replace(
        done=np.where(is_client, in_flight.exchanges, in_flight.done),
        taken=np.where(is_client, state.steps, in_flight.taken),
    )
    return state._replace(in_flight=in_flight)


def build_request(state: RunState, client: int) -> tuple[RunState, RoundPlan]:
    """Return the run state as of a client's dispatch, and the plan of its open training request."""
    members = np.array([client])
    plan = plan_exchange(state.in_flight, members)
    server = state.server._replace(anchor=state.in_flight.models.take(members))
    return state._replace(round_index=plan.round_index, server=server), plan


def _warn_of_size_mismatch(sim: Simulation) -> None:
    """Warn if a client's number of examples differs from that in the replayed run."""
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


def _apply_events_until_arrival(sim: Simulation, state: RunState) -> tuple[RunState, Exchange]:
    """Apply events through the next update's arrival; return the state and that exchange."""
    began = perf_counter()
    while True:
        event = _take_event(sim, state)
        extensions = {**dict(state.extensions), _EVENT_COUNT_KEY: count_events(state) + 1}
        state = state._replace(extensions=extensions, sim_seconds=event.seconds)
        if event.kind is EventKind.ARRIVAL:
            break
        apply_event = open_request if event.kind is EventKind.DISPATCH else _abandon_request
        state = apply_event(sim, state, event)
    state, upload, noise = _take_update(sim, state, event.client)
    seconds = read_synchronized_time(sim.start.device) - began
    state = state._replace(training_seconds=state.training_seconds + seconds)
    state, exchange, has_stepped = apply_update(sim, state, event.client, upload, noise)
    return record_arrival(state, event.client, has_stepped), exchange


def _take_event(sim: Simulation, state: RunState) -> Event:
    """Return the next event, from the stored events or by waiting for the live sites."""
    if not isinstance(sim.clock, StoredClock):
        assert isinstance(sim.population, EventSource)
        return sim.population.await_event(sim, state)
    event = sim.clock.events[count_events(state)]
    if event.kind is not EventKind.DISPATCH:
        return event
    steps = choose_steps(sim, state, event.client)
    if steps != event.steps:
        sim.once(_warn_of_step_mismatch)
    return event._replace(steps=steps)


def _warn_of_step_mismatch(sim: Simulation) -> None:
    log.warning(
        "this run takes other numbers of local steps than the run whose order it follows, so"
        " sim_seconds does not describe it; check H, batch_size and the clients' data"
    )


def _take_update(sim: Simulation, state: RunState, client: int) -> tuple[RunState, Upload, Tensor]:
    """Complete a client's request; return the state, the upload and its encoding noise."""
    clients, answers = sim.population.train(sim, *build_request(state, client))
    assert answers.uploads is not None
    return state._replace(clients=clients), answers.uploads, answers.noise


def _abandon_request(sim: Simulation, state: RunState, event: Event) -> RunState:
    """Cancel a client's open request; a reset event also restores the client's initial state."""
    in_flight: InFlight = state.in_flight
    arrives = in_flight.arrives.copy()
    arrives[event.client] = np.inf
    clients = state.clients
    if event.kind is EventKind.RESET:
        clients = sim.population.revert(clients, sim.population.init(sim), np.array([event.client]))
    return state._replace(clients=clients, in_flight=in_flight._replace(arrives=arrives))
