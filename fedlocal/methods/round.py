"""One round of a `fedlocal.Method`: select, broadcast, train, aggregate, evaluate."""

import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from numbers import Real
from typing import Any

import numpy as np
from torch import nn

from fedlocal.methods.evaluation import average_client_models, score_global, summarize_client_tests
from fedlocal.methods.hooks import HookCall
from fedlocal.methods.logs import average_over_clients
from fedlocal.methods.messages import count_bytes, has_finite_values, is_finite
from fedlocal.methods.model_watch import UNFROZE, UPDATED, ServerWatch
from fedlocal.methods.packing import unpack
from fedlocal.methods.server import ServerRunner
from fedlocal.methods.simulation import MethodSimulation, MethodState, Update
from fedlocal.rounds.client_columns import Columns
from fedlocal.rounds.extensions.guard import NAMED
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.metrics import LOCAL_LOSS, Row, ends_early, is_due
from fedlocal.slots.sampling import UniformSampling
from fedlocal.utils.device import seconds_when_done

log = logging.getLogger(__name__)


@dataclass
class _Inbox:
    """Receives the updates of a round, and keeps everything except their replies, by client."""

    sim: MethodSimulation
    watch: ServerWatch
    facts: set[str] = field(default_factory=set)
    steps: dict[int, int] = field(default_factory=dict)
    nbytes: dict[int, int] = field(default_factory=dict)
    logs: dict[int, dict[str, float]] = field(default_factory=dict)
    stored: dict[int, Any] = field(default_factory=dict)
    not_finite: list[int] = field(default_factory=list)

    def receive(self, updates: Iterable[Update]) -> Iterator[tuple[int, Any]]:
        """Yield the id and a copy of the reply of each client that the guard lets through."""
        sim = self.sim
        for client, reply, steps, logs, stored in updates:
            self.steps[client], self.nbytes[client] = steps, count_bytes(reply, sim.like.dtype)
            if sim.guard.mode != "off" and not _is_sound(reply, logs):
                self.not_finite.append(client)
                if sim.guard.mode == "skip":
                    continue
            self.watch.check_message("train", reply)
            self.facts.update(name for name in (UPDATED, UNFROZE) if logs.pop(name, None))
            self.logs[client], self.stored[client] = logs, stored
            yield client, unpack(reply, sim.constants, sim.device)


def run_round(
    sim: MethodSimulation, server: ServerRunner, state: MethodState
) -> tuple[MethodState, Row, RoundRecord]:
    """Run the round after a state; return the next state, its metrics and its ledger record."""
    began = seconds_when_done(sim.device)
    after, inbox, record = _train(sim, server, state)
    logged = average_over_clients(inbox.logs, sim.clients.counts) | server.compute_logs()
    trained = seconds_when_done(sim.device)
    measured: Columns = {}
    if ends_early(after, sim.max_steps) or is_due(sim.evaluate, after.round_index, sim.rounds):
        after, measured = evaluate_state(sim, server, after)
    ended = seconds_when_done(sim.device)
    after = after._replace(
        training_seconds=state.training_seconds + trained - began,
        evaluation_seconds=state.evaluation_seconds + ended - trained,
        wall_seconds=state.wall_seconds + ended - began,
    )
    row = {
        "round": after.round_index,
        "local_steps": after.steps,
        "period": after.steps - state.steps,
        "lr": float(sim.method.lr) if isinstance(sim.method.lr, Real) else None,
        "answered": len(inbox.stored),
        **dict.fromkeys([LOCAL_LOSS, "train_loss", "test_loss", "test_accuracy"]),
        **measured,
        **{name: getattr(after, name) for name in ("uplink_bytes", "downlink_bytes")},
        **{name: getattr(after, name) for name in ("sim_seconds", "wall_seconds")},
        **({"left_out": len(inbox.not_finite)} if sim.guard.mode == "skip" else {}),
        **logged,
    }
    return after, row, record


def evaluate_state(
    sim: MethodSimulation, server: ServerRunner, state: MethodState
) -> tuple[MethodState, Columns]:
    """Return the state with the clients' scores, and the columns of its evaluation."""

    def load_global() -> nn.Module:
        server.load(state.server)
        assert server.model is not None
        return server.model

    columns = score_global(sim, state.round_index, load_global) if server.is_global else {}
    if sim.keeps_models:
        scores = sim.population.score(sim, state, range(len(sim.clients)), None)
        means = average_client_models(sim, scores)
        columns |= {"personal_" * server.is_global + name: value for name, value in means.items()}
    elif sim.client_test is not None:
        load_global()
        scores = sim.population.score(sim, state, sim.client_ids.tolist(), server.pack_model())
    else:
        return state, columns
    tested = {client: own["client"] for client, own in scores.items() if "client" in own}
    return state._replace(client_scores=tested), columns | summarize_client_tests(sim, tested)


def _train(
    sim: MethodSimulation, server: ServerRunner, state: MethodState
) -> tuple[MethodState, _Inbox, RoundRecord]:
    """Return the state after the server's step, the round's updates and its ledger record."""
    index, number, inbox = state.round_index, state.round_index + 1, _Inbox(sim, server.watch)
    selected = UniformSampling().cohort(len(sim.clients), sim.participation, sim.seed, index)
    server.load(state.server)
    server.watch.begin_round()
    messages = server.broadcast(number, selected.tolist())
    members = sim.faults.answering(selected, sim.seed, index).tolist()
    ids, updates = sim.population.train(sim, state, {k: messages[k] for k in members})
    pairs = inbox.receive(updates)
    if sim.guard.mode == "skip":
        # `server.selected` must not name a client whose reply turns out to be left out.
        pairs, ids = iter([*pairs]), [*inbox.stored]
        if ids and inbox.not_finite:
            log.warning("replies of clients %s are left out: not finite", inbox.not_finite)
    if ids:
        server.aggregate(number, ids, pairs)
        server.watch.end_round(inbox.facts)
    record = RoundRecord(
        round_index=index,
        clients=selected,
        steps=np.array([inbox.steps.get(k, 0) for k in messages]),
        uplink_bytes=np.array([inbox.nbytes.get(k, 0) for k in messages]),
        downlink_bytes=np.array([count_bytes(one, sim.like.dtype) for one in messages.values()]),
    )
    after = state._replace(
        round_index=number,
        server=server.save(HookCall("aggregate", number)),
        clients=sim.population.commit(state.clients, inbox.stored),
        steps=state.steps + int(record.steps.max()),
        uplink_bytes=state.uplink_bytes + int(record.uplink_bytes.sum()),
        downlink_bytes=state.downlink_bytes + int(record.downlink_bytes.sum()),
        sim_seconds=state.sim_seconds + sim.timer.seconds(record, sim.seed),
        divergence=_describe_divergence(sim, server, inbox),
        client_scores=None,
    )
    return after, inbox, record


def _is_sound(reply: Any, logs: dict[str, float]) -> bool:
    # The logged loss is the only sign of a client that keeps its model to itself.
    return is_finite(reply) and not np.isnan(logs.get(LOCAL_LOSS, 0.0))


def _describe_divergence(sim: MethodSimulation, server: ServerRunner, inbox: _Inbox) -> str:
    """Return why the guard ends the run after this round; "" if it does not."""
    bad = inbox.not_finite
    if bad and len(bad) == len(inbox.steps):
        return "no client's reply and loss are finite; a smaller lr usually helps"
    if bad and sim.guard.mode == "stop":
        more = f" and {len(bad) - NAMED} more" * (len(bad) > NAMED)
        return (
            f"the reply or loss of client {', '.join(map(str, bad[:NAMED]))}{more} is not finite;"
            " check lr and that client's data, or leave such replies out with guard=skip"
        )
    parameters = (
        () if server.model is None or sim.guard.mode == "off" else server.model.parameters()
    )
    if all(has_finite_values(one.detach()) for one in parameters if one.requires_grad):
        return ""
    return "the replies are finite, but server.model is not; check aggregate"
