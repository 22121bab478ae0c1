"""Build one round's requests to the nodes, decode the replies, and decide on retries."""

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, Literal, NamedTuple

import numpy as np
from flwr.app import ConfigRecord, RecordDict
from torch import Tensor

from fedlocal.flower.protocol.handshake import (
    DATA,
    add_expected_dp_settings,
    encode_data_size_and_version,
)
from fedlocal.flower.protocol.held_states import SAVE
from fedlocal.flower.protocol.records import (
    BROADCAST,
    NO_ROUND,
    Delivery,
    RunSpec,
    TrainRequest,
    add_eager_fallback_flag,
    decode_reply,
    encode_train_request,
    list_partition_clients,
    map_clients_to_partitions,
)
from fedlocal.flower.protocol.refusals import (
    HOOK_FAILED,
    LOST_STATE,
    SITE_CHANGE_CAUSES,
    STALE_MODEL,
    decode_refusal,
)
from fedlocal.flower.protocol.sites import Site
from fedlocal.flower.protocol.transport import Machine
from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.cohorts.cohort import get_consumed_batch_counts
from fedlocal.rounds.messages.payload import pack_broadcast, pack_model, unpack_model, unpack_upload
from fedlocal.rounds.privacy.example import SiteAccount
from fedlocal.rounds.run_state import RoundPlan, RunState, Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import MethodError
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import leaves

log = get_logger(__name__)

# Reader of one client's payload; raises ValueError if it cannot be used.
PayloadReader = Callable[[int, bytes], Any]
# If a site has lost its clients' states, the server stops, resets them if the method allows it, or
# treats the reply as any other failed one.
LostStatePolicy = Literal["stop", "reset", "retry"]


class RemoteClients(NamedTuple):
    """What the server stores about remote clients, whose training states stay on their nodes.

    It is the `RunState.clients` of a run on Flower.

    Attributes:
        run: The run's unique id, by which a node keeps the states of different runs apart.
        machines: Nodes by partition id, [W].
        counted: Last round in which each client's update was accepted, [K]; `NO_ROUND` for none.
    """

    run: str
    machines: tuple[Machine, ...]
    counted: IntArray


class Request(NamedTuple):
    """A training or evaluation request to one node.

    Attributes:
        plan: The round's plan, restricted to the node's clients.
        whole: Whether to send the full global model instead of a delta.
        resets_state: Whether the clients restart from their initial states, after a loss of state.
        attempts: Number of attempts so far.
    """

    plan: RoundPlan
    whole: bool
    resets_state: bool = False
    attempts: int = 0


def build_round_requests(
    sim: Simulation, remote: RemoteClients, plan: RoundPlan
) -> dict[int, Request]:
    """Split a round's plan into one request per site, keyed by partition id.

    Sites without a sampled client get no request.
    """
    requests = {}
    for partition in range(len(remote.machines)):
        site_clients = list_partition_clients(len(sim.clients), partition, len(remote.machines))
        invited = np.isin(plan.invited, site_clients)
        members = np.isin(plan.members, site_clients)
        current = plan.current[invited]
        site_plan = plan._replace(
            invited=plan.invited[invited],
            current=current,
            members=plan.members[members],
            steps=plan.steps[members],
        )
        if len(current):
            whole = not (sim.messages.can_send_deltas and current.all())
            requests[partition] = Request(site_plan, whole)
    return requests


def serialize_requests(
    sim: Simulation,
    state: RunState,
    run_spec: RunSpec,
    pending: dict[int, Request],
    sites: Sequence[Site],
) -> dict[int, RecordDict]:
    """Serialize the requests and the server's broadcast into Flower records, by partition id."""

    # Nodes whose clients share a global model receive the same bytes, packed once.
    @cache
    def pack(row: int, whole: bool, gradients_only: bool) -> bytes:
        if not gradients_only:
            return pack_broadcast(sim, state, row, whole)
        return pack_model(sim.messages.model, state.server.anchor[row], row, state.round_index)

    remote: RemoteClients = state.clients
    contents = {}
    arrays = {}
    for partition, request in pending.items():
        plan = request.plan
        num_shared = sim.messages.num_shared_models
        rows = np.arange(num_shared) if num_shared else plan.invited
        counted = remote.counted[plan.members]
        delivery = Delivery(
            plan=plan,
            counted_rounds=np.full_like(counted, NO_ROUND) if request.resets_state else counted,
            model_indices=rows,
            has_full_models=request.whole,
            payloads=tuple(pack(int(row), request.whole, plan.gradients_only) for row in rows),
        )
        train_request = TrainRequest(remote.run, run_spec, delivery)
        positions = get_consumed_batch_counts(sim, state, plan.members)
        content = encode_train_request(train_request, sim.restart_seed, positions)
        # Flower hashes each array, unless it is the same object.
        content[BROADCAST] = arrays.setdefault((*map(id, delivery.payloads),), content[BROADCAST])
        if isinstance(sim.account, SiteAccount):
            add_expected_dp_settings(content, sim.account.sites[partition][1])
        add_eager_fallback_flag(content, sim.tracing)
        contents[partition] = add_expected_data_version(content, sites[partition])
    return contents


def build_save_requests(
    remote: RemoteClients, clients: IntArray, round_index: int
) -> dict[int, Request]:
    """Return the requests to save these clients' states after so many rounds, by partition id."""
    partitions = map_clients_to_partitions(len(remote.counted), len(remote.machines))[clients]
    requests = {}
    for partition in np.unique(partitions).tolist():
        members = clients[partitions == partition]
        zeros = np.zeros_like(members)
        plan = RoundPlan(round_index, 0, members, members, zeros, zeros.astype(bool))
        requests[partition] = Request(plan, whole=True)
    return requests


def serialize_save_requests(
    remote: RemoteClients, run_spec: RunSpec, pending: dict[int, Request]
) -> dict[int, RecordDict]:
    """Serialize the requests of `build_save_requests`, which carry no model."""
    contents = {}
    for partition, (plan, *_) in pending.items():
        delivery = Delivery(plan, remote.counted[plan.members], plan.members[:0], True, ())
        contents[partition] = encode_train_request(TrainRequest(remote.run, run_spec, delivery))
        contents[partition][SAVE] = ConfigRecord()
    return contents


def add_expected_data_version(request_record: RecordDict, site: Site) -> RecordDict:
    """Add the expected row count and version of a site's data to `request_record`; return it."""
    if site.examples:
        request_record[DATA] = encode_data_size_and_version(site.examples, site.data_version)
    return request_record


def create_upload_decoder(sim: Simulation, plan: RoundPlan) -> PayloadReader:
    """Return a function that decodes (client, payload bytes) into the client's upload."""

    def read(client: int, data: bytes) -> Upload:
        return unpack_upload(sim.messages.upload, data, client, plan, sim.start)

    return read


def create_upload_validator(sim: Simulation, plan: RoundPlan) -> PayloadReader:
    """Return a function that validates a client's serialized upload, and returns its bytes."""

    def read(client: int, data: bytes) -> bytes:
        unpack_upload(sim.messages.upload, data, client, plan, sim.start)
        return data

    return read


def create_flat_vector_decoder(sim: Simulation, plan: RoundPlan) -> PayloadReader:
    """Return a function that decodes (client id, payload bytes) into a model or gradient, [P]."""

    def read(client: int, data: bytes) -> Tensor:
        return unpack_model(sim.messages.model, data, client, plan.round_index, sim.start)

    return read


class ProcessedReplies(NamedTuple):
    """The result of reading all sites' replies to one batch of requests.

    Attributes:
        values: The decoded payloads, by client.
        reached: The clients that have received the broadcast.
        retries: The requests to retry, by partition id.
    """

    values: dict[int, Any]
    reached: IntArray
    retries: dict[int, Request]


def decode_replies_and_plan_retries(
    sim: AnySimulation,
    sent_requests: dict[int, Request],
    replies: dict[int, RecordDict],
    decode: PayloadReader,
    sites: Sequence[Site],
    on_lost_state: LostStatePolicy = "reset",
    decoded_replies: Mapping[int, dict[int, Any]] | None = None,
) -> ProcessedReplies:
    """Decode the sites' replies, and build a retry request for each site without a usable one.

    Requests and replies are keyed by partition id. `decoded_replies` has the replies that were
    decoded on arrival, whose values are keyed by client.

    Raises:
        RuntimeError: A node has lost a state that the strategy needs.
        MethodError: A hook of a `fedlocal.Method` has failed on a node.
    """
    values: dict[int, Any] = {}
    reached = np.array([], dtype=np.int64)
    retries = {}
    for partition, request in sent_requests.items():
        name = sites[partition].name
        if decoded_replies and partition in decoded_replies:
            decoded = decoded_replies[partition]
        elif (reply := replies.get(partition)) is None:
            retries[partition] = request
            continue
        elif (refused := decode_refusal(reply)) is not None:
            retries[partition] = _plan_retry(sim, request, *refused, name, on_lost_state)
            continue
        else:
            decoded = decode_reply_values(request.plan, reply, decode, name)
        values |= decoded
        reached = np.union1d(reached, request.plan.invited)
        if len(decoded) != len(request.plan.members):
            retries[partition] = request._replace(attempts=request.attempts + 1)
    return ProcessedReplies(values, reached, retries)


def _plan_retry(
    sim: AnySimulation,
    request: Request,
    cause: str,
    text: str,
    site_name: str,
    on_lost_state: LostStatePolicy,
) -> Request:
    """Return the request that follows one which a site has refused with this cause and text."""
    if cause == HOOK_FAILED and not isinstance(sim, Simulation):
        # Asking again would fail again, and continuing without the site would hide a bug.
        raise MethodError(f"at site {site_name}, {text}")
    if cause not in SITE_CHANGE_CAUSES:
        log.warning("site %s cannot run %s: %s", site_name, _format_round(request.plan), text)
    if cause == STALE_MODEL and not request.whole:
        return request._replace(whole=True)
    if cause == LOST_STATE and on_lost_state != "retry" and not request.resets_state:
        _check_states_can_reset(sim, text, site_name, on_lost_state == "reset")
        members = request.plan.members.tolist()
        log.warning(
            "the clients %s of site %s restart from their initial state", members, site_name
        )
        return request._replace(resets_state=True)
    return request._replace(attempts=request.attempts + 1)


def decode_reply_values(
    plan: RoundPlan, reply: RecordDict, decode: PayloadReader, site_name: str
) -> dict[int, Any]:
    """Decode a site's reply into one value per client; skip invalid payloads with a warning."""
    values = {}
    members = plan.members.tolist()
    try:
        payloads = decode_reply(reply, len(members))
    except ValueError as error:
        log.warning(
            "the answer of site %s in %s is refused: %s", site_name, _format_round(plan), error
        )
        return {}
    for client, payload in zip(members, payloads, strict=True):
        try:
            values[client] = decode(client, payload)
        except ValueError as error:
            when = _format_round(plan)
            log.warning("client %d of site %s is refused in %s: %s", client, site_name, when, error)
    return values


def _format_round(plan: RoundPlan) -> str:
    """Return "round N" for a log message, counting from 1 as the progress lines do.

    A plan without local steps is an evaluation, and gets the number of the round just completed.
    """
    is_evaluation = len(plan.steps) and not plan.steps.any()
    return f"round {plan.round_index + (not is_evaluation)}"


def _check_states_can_reset(
    sim: AnySimulation, reason: str, site_name: str, is_tolerated: bool
) -> None:
    """Raise RuntimeError unless a site's clients may restart from their initial states.

    Losing an error feedback residual or momentum only costs some progress, which a run with
    `runtime.min_nodes` tolerates. Other states must match the server's: they hold a drift, a
    control variate or a model, or belong to a `fedlocal.Method`. `reason` is the site's text.
    """
    client = sim.init_client_state() if isinstance(sim, Simulation) else None
    is_needed = client is None or any(
        True for _ in leaves((client.correction, client.mixing, client.personal))
    )
    if is_needed or not is_tolerated:
        remedy = "" if is_needed else ". With runtime.min_nodes, they restart without that state"
        raise RuntimeError(
            f"the run cannot continue: at site {site_name}, {reason}, and the method needs"
            " that state. Start SuperNodes with 'state=FOLDER' in --node-config, so that the"
            f" state survives a restart{remedy}"
        )
