"""Clients on Flower's nodes, as seen by the server."""

import logging
from dataclasses import dataclass
from time import monotonic, sleep
from typing import Any
from uuid import uuid4

import numpy as np
import torch
from flwr.app import RecordDict
from flwr.serverapp import Grid
from torch import Tensor

from fedlocal.flower.node import FRESH
from fedlocal.flower.node_overrides import with_preparation
from fedlocal.flower.records import RunSpec, read_score
from fedlocal.flower.round_requests import (
    Read,
    RemoteClients,
    check_hope,
    model_reader,
    request_contents,
    round_requests,
    settle,
    upload_reader,
)
from fedlocal.flower.transport import Meeting, exchange, introduce, meet
from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.checkpoints.fingerprint import shared_digest
from fedlocal.rounds.client_columns import client_metrics
from fedlocal.rounds.evaluations.evaluated_model import evaluation_plan, has_own_models
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.messages.formats import link_noise
from fedlocal.rounds.messages.payload import check_messages
from fedlocal.rounds.metrics import check_measured, empty_columns
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState, Upload, broadcast_rows
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.rng import Purpose
from fedlocal.vectors.trees import expand, stack

log = logging.getLogger(__name__)


# Longest pause in seconds between two requests to a node that is needed and does not answer.
LONGEST_WAIT = 16.0


@dataclass(frozen=True, eq=False)
class FlowerNodes:
    """Clients spread over W machines, in blocks of nearly equal size.

    Attributes:
        grid: Flower's access to its nodes.
        pact: The specification from which the server and the nodes build the run.
        start: The state of the clients before the first round.
        timeout_seconds: A machine that has not answered by then has dropped out of the round.
        patience_seconds: Methods that need every client wait this long for a node that has dropped
            out.
        node_devices: The device that each node reported before the first round, [W].
    """

    grid: Grid
    run_spec: RunSpec
    start: RemoteClients
    timeout_seconds: float = 600.0
    patience_seconds: float = 3600.0
    node_devices: tuple[str, ...] = ()

    def init(self, sim: Simulation) -> RemoteClients:
        """See `Population.init`."""
        return self.start

    def train(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[RemoteClients, Answers]:
        """See `Population.train`."""
        read, everyone = upload_reader(sim, plan), sim.strategy.needs_everyone
        remote, uploads, reached = self._gather("train", sim, state, plan, read, everyone)
        return count_uploads(sim, remote, plan, uploads, reached)

    def revert(self, clients: RemoteClients, before: RemoteClients, ids: IntArray) -> RemoteClients:
        """See `Population.revert`. The next request names the round from which a node resumes."""
        counted = clients.counted.copy()
        counted[ids] = before.counted[ids]
        return clients._replace(counted=counted)

    def gradients(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[IntArray, Tensor]:
        """See `Population.gradients`.

        A client that does not answer is not asked to train either.
        """
        plan = plan._replace(gradients_only=True)
        read, everyone = model_reader(sim, plan), sim.strategy.needs_everyone
        _, found, _ = self._gather("train", sim, state, plan, read, everyone)
        members = plan.members[np.isin(plan.members, list(found))]
        none = sim.start.new_zeros(0, len(sim.start))
        return members, torch.stack([found[int(c)] for c in members]) if found else none

    def losses(self, sim: Simulation, state: RunState, ids: IntArray) -> FloatArray:
        """See `Population.losses`. `check_messages` has refused samplings that need them."""
        raise NotImplementedError

    def models(self, sim: Simulation, state: RunState) -> Tensor:
        """See `Population.models`. These transfers serve the evaluation and are not counted."""
        everyone = np.arange(len(sim.clients))
        if not has_own_models(sim):
            # Clients without a state of their own start from the broadcast.
            ids = torch.from_numpy(everyone).to(sim.start.device)
            return broadcast_rows(state.server.anchor, ids)
        plan = evaluation_plan(state, everyone)
        read = model_reader(sim, plan)
        _, models, _ = self._gather("evaluate", sim, state, plan, read, everyone=True)
        return torch.stack([models[int(c)] for c in everyone])

    def own(self, sim: Simulation, state: RunState) -> LocalParts | None:
        """See `Population.own`. Personal parts never leave their node."""
        if sim.has_personal:
            return None
        buffers = state.server.buffers
        return LocalParts((), buffers if buffers == () else expand(buffers, len(sim.clients)))

    def scores(self, sim: Simulation, state: RunState, ids: IntArray) -> dict[int, ClientScore]:
        """See `Population.scores`. The clients' test examples stay on their nodes."""
        names = [*client_metrics(sim)]

        def read(client: int, data: bytes) -> ClientScore:
            return read_score(data, names)

        plan = evaluation_plan(state, ids, scores=True)
        _, scores, _ = self._gather("evaluate", sim, state, plan, read, everyone=False)
        return {int(client): scores[client] for client in ids if client in scores}

    def _gather(
        self,
        kind: str,
        sim: Simulation,
        state: RunState,
        plan: RoundPlan,
        read: Read,
        everyone: bool,
    ) -> tuple[RemoteClients, dict[int, Any], IntArray]:
        """Ask the nodes until each has answered or is given up.

        Returns:
            The nodes as they are now, the values read by client, and the clients reached.
        """
        remote: RemoteClients = state.clients
        pending = round_requests(sim, remote, plan)
        found: dict[int, Any] = {}
        reached = plan.invited[:0]
        deadline, pause = monotonic() + self.patience_seconds, 1.0
        while pending:
            remote = self._roll_call(remote)
            contents = request_contents(sim, state, remote, self.run_spec, pending)
            replies = self._ask(kind, plan, remote, contents)
            settled = settle(sim, pending, replies, read, everyone)
            found |= settled.values
            reached = np.union1d(reached, settled.reached)
            pending = settled.again
            check_hope(pending, late=monotonic() > deadline)
            if pending:
                # A disconnected node needs a while to come back, and each attempt warns of it.
                sleep(pause)
                pause = min(2 * pause, LONGEST_WAIT)
        return remote, found, reached

    def _roll_call(self, remote: RemoteClients) -> RemoteClients:
        """Recognize nodes that came back under another node id.

        A connected node is never replaced, because it holds the clients' state and its local data.
        """
        online = set(self.grid.get_node_ids())
        machines = list(remote.machines)
        gone = {p for p, machine in enumerate(machines) if machine.node not in online}
        unknown = sorted(online - {machine.node for machine in machines})
        if not gone or not unknown:
            return remote
        for machine in introduce(self.grid, unknown, self.run_spec, self.timeout_seconds):
            known = machine.partition in gone and machine.num_partitions == len(machines)
            # Checkpoints of earlier versions have none.
            before = machines[machine.partition].outline if known else ""
            if before and machine.outline != before:
                log.warning(
                    "node %d is left out: it reads the data of partition %d with other columns or"
                    " classes than before",
                    *(machine.node, machine.partition),
                )
            elif known:
                log.warning("partition %d is now on node %d", machine.partition, machine.node)
                machines[machine.partition] = machine
        return remote._replace(machines=tuple(machines))

    def _ask(
        self, kind: str, plan: RoundPlan, remote: RemoteClients, contents: dict[int, RecordDict]
    ) -> dict[int, RecordDict]:
        """Return the replies that arrived, by partition."""
        nodes = {remote.machines[p].node: p for p in contents}
        by_node = {node: contents[p] for node, p in nodes.items()}
        replies = exchange(self.grid, kind, by_node, str(plan.round_index), self.timeout_seconds)
        return {nodes[node]: content for node, content in replies.items()}


def count_uploads(
    sim: Simulation,
    remote: RemoteClients,
    plan: RoundPlan,
    uploads: dict[int, Upload],
    reached: IntArray,
) -> tuple[RemoteClients, Answers]:
    """Record the members whose uploads arrived."""
    members = plan.members[np.isin(plan.members, list(uploads))]
    rounds = remote.counted.copy()
    rounds[members] = plan.round_index
    stacked = stack([uploads[int(c)] for c in members]) if len(members) else None
    # The machines drew the same.
    noise = link_noise(
        sim.strategy.uplink, Purpose.UPLINK, members, plan.round_index, sim.seed, sim.start
    )
    return remote._replace(counted=rounds), Answers(members, reached, stacked, noise)


def population(
    sim: Simulation,
    overrides: str,
    grid: Grid,
    patience_seconds: float = 600.0,
    timeout_seconds: float = 600.0,
    met: Meeting | None = None,
) -> FlowerNodes:
    """Return the clients of a run, built from these overrides, on the nodes of a grid.

    Waits for the nodes, unless an earlier run of the same grid has found them.

    Raises:
        TimeoutError: A partition has no node, or one that refuses the run.
        ValueError: The run reads a column that is empty in every row, or needs messages that do not
            exist on Flower.
    """
    check_messages(sim)
    check_measured(sim, away=True)
    if sim.has_personal:
        log.warning(
            "the columns %s stay empty: personalized parts of the model never leave their machines",
            ", ".join(empty_columns(sim, away=True)),
        )
    run_spec = RunSpec(with_preparation(overrides), shared_digest(sim))
    expected = None if sim.clients.here is None else len(sim.clients)
    machines, devices = met or meet(grid, run_spec, patience_seconds, expected)
    start = RemoteClients(uuid4().hex, machines, np.full(len(sim.clients), FRESH))
    return FlowerNodes(grid, run_spec, start, timeout_seconds, patience_seconds, devices)
