"""Send one round's requests to the nodes, collect the replies, and decide on retries."""

import logging
from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from flwr.app import RecordDict
from torch import Tensor

from fedlocal.flower.node import FRESH, Delivery, clients_of
from fedlocal.flower.records import (
    LOST,
    STALE,
    RunSpec,
    TrainRequest,
    read_answer,
    read_refusal,
    write_train_request,
)
from fedlocal.flower.transport import Machine
from fedlocal.rounds.messages.payload import pack_broadcast, pack_model, unpack_model, unpack_upload
from fedlocal.rounds.run_state import RoundPlan, RunState, Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import leaves

log = logging.getLogger(__name__)

# Attempts for a node that answers with something that cannot be used.
ATTEMPTS = 3


# Reader of one client's payload; raises ValueError if it cannot be used.
Read = Callable[[int, bytes], Any]


class RemoteClients(NamedTuple):
    """Server-side state of the clients: `RunState.clients` of a Flower run.

    run: Token of the run; a node never mixes the states of two runs.
    machines: Nodes by partition id, [W].
    counted: Last round of each client that was counted, [K]; FRESH for none.
    """

    run: str
    machines: tuple[Machine, ...]
    counted: IntArray


class Request(NamedTuple):
    """Request to one node.

    whole: Whether to send the full global model instead of a change.
    afresh: Whether the node's clients restart from their initial states, after a loss of state.
    attempts: Number of attempts so far.
    """

    plan: RoundPlan
    whole: bool
    afresh: bool = False
    attempts: int = 0


def round_requests(sim: Simulation, remote: RemoteClients, plan: RoundPlan) -> dict[int, Request]:
    """Return the request to each partition's node; none for nodes without a sampled client."""
    requests = {}
    for partition in range(len(remote.machines)):
        here = clients_of(len(sim.clients), partition, len(remote.machines))
        invited, members = np.isin(plan.invited, here), np.isin(plan.members, here)
        current = plan.current[invited]
        part = plan._replace(
            invited=plan.invited[invited],
            current=current,
            members=plan.members[members],
            steps=plan.steps[members],
        )
        if len(current):
            whole = not (sim.messages.has_changes and current.all())
            requests[partition] = Request(part, whole)
    return requests


def request_contents(
    sim: Simulation,
    state: RunState,
    remote: RemoteClients,
    run_spec: RunSpec,
    pending: dict[int, Request],
) -> dict[int, RecordDict]:
    """Return the contents of the messages that carry the requests."""

    # Nodes whose clients share a global model receive the same bytes, packed once.
    @cache
    def pack(row: int, whole: bool, gradients_only: bool) -> bytes:
        if not gradients_only:
            return pack_broadcast(sim, state, row, whole)
        return pack_model(sim.messages.model, state.server.anchor[row], row, state.round_index)

    contents = {}
    for partition, request in pending.items():
        plan = request.plan
        rows = np.arange(sim.messages.shared) if sim.messages.shared else plan.invited
        counted = remote.counted[plan.members]
        delivery = Delivery(
            plan=plan,
            counted=np.full_like(counted, FRESH) if request.afresh else counted,
            rows=rows,
            whole=request.whole,
            payloads=tuple(pack(int(row), request.whole, plan.gradients_only) for row in rows),
        )
        train_request = TrainRequest(remote.run, run_spec, delivery)
        contents[partition] = write_train_request(train_request, sim.restart_seed)
    return contents


def upload_reader(sim: Simulation, plan: RoundPlan) -> Read:
    """Return the reader of the members' uploads."""

    def read(client: int, data: bytes) -> Upload:
        return unpack_upload(sim.messages.upload, data, client, plan, sim.start)

    return read


def model_reader(sim: Simulation, plan: RoundPlan) -> Read:
    """Return the reader of the members' models or gradients."""

    def read(client: int, data: bytes) -> Tensor:
        return unpack_model(sim.messages.model, data, client, plan.round_index, sim.start)

    return read


class Settled(NamedTuple):
    """Result of reading replies.

    values: Values by client. reached: Clients that hold the broadcast. again: Requests to repeat.
    """

    values: dict[int, Any]
    reached: IntArray
    again: dict[int, Request]


def settle(
    sim: Simulation,
    pending: dict[int, Request],
    replies: dict[int, RecordDict],
    read: Read,
    everyone: bool,
) -> Settled:
    """Read the replies by partition, and decide which nodes are asked again.

    Raises:
        RuntimeError: A node has lost a state that the method needs.
    """
    values: dict[int, Any] = {}
    reached, again = np.array([], dtype=np.int64), {}
    for partition, request in pending.items():
        outcome = _outcome(sim, request, replies.get(partition), read, everyone)
        values |= outcome.values
        if outcome.reached:
            reached = np.union1d(reached, request.plan.invited)
        if outcome.retry is not None:
            again[partition] = outcome.retry
    return Settled(values, reached, again)


class Outcome(NamedTuple):
    """One node's values by client, whether it has the broadcast, and the request to retry."""

    values: dict[int, Any]
    reached: bool
    retry: Request | None


def _outcome(
    sim: Simulation, request: Request, content: RecordDict | None, read: Read, everyone: bool
) -> Outcome:
    if content is None:
        return Outcome({}, False, request if everyone else None)
    again = request._replace(attempts=request.attempts + 1) if everyone else None
    if (refused := read_refusal(content)) is not None:
        cause, text = refused
        log.warning("a node cannot run round %d: %s", request.plan.round_index, text)
        if cause == STALE and not request.whole:
            again = request._replace(whole=True)
        elif cause == LOST and not request.afresh:
            again = _afresh(sim, request, text)
        return Outcome({}, False, again)
    values = _read_all(request.plan, content, read)
    complete = len(values) == len(request.plan.members)
    return Outcome(values, True, None if complete else again)


def _read_all(plan: RoundPlan, content: RecordDict, read: Read) -> dict[int, Any]:
    values, members = {}, plan.members.tolist()
    try:
        payloads = read_answer(content, len(members))
    except ValueError as error:
        log.warning("clients %s in round %d are refused: %s", members, plan.round_index, error)
        return {}
    for client, payload in zip(members, payloads, strict=True):
        try:
            values[client] = read(client, payload)
        except ValueError as error:
            log.warning("client %d in round %d is refused: %s", client, plan.round_index, error)
    return values


def _afresh(sim: Simulation, request: Request, text: str) -> Request:
    """Return the request to start from initial states, where the method allows it.

    A lost residual or momentum buffer costs some progress; a drift, a control variate or a model
    that the client keeps must match state on the server, and cannot be reset.
    """
    kept = sim.fresh_client()
    if any(True for _ in leaves((kept.correction, kept.mixing, kept.own))):
        raise RuntimeError(
            f"the run cannot continue: {text}, and the method needs that state. Start SuperNodes"
            " with 'state=FOLDER' in --node-config, so that the state survives a restart"
        )
    log.warning(
        "the node's clients %s restart from their initial state", request.plan.members.tolist()
    )
    return request._replace(afresh=True)


def check_hope(again: dict[int, Request], late: bool) -> None:
    """Raise RuntimeError if the nodes that must be asked again are not going to answer."""
    tried = [partition for partition, request in again.items() if request.attempts >= ATTEMPTS]
    if tried or (late and again):
        raise RuntimeError(
            f"the machines of partitions {tried or sorted(again)} sent no usable reply (the log"
            " above says why), and every client is needed. Restart these machines, or use a"
            " method that allows clients to be missing (local_sgd, fedavg, slowmo)"
        )
