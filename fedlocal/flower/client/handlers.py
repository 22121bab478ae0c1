"""Compute a node's replies, in the short-lived ClientApp process or in the node's worker."""

from pathlib import Path

from flwr.app import RecordDict
from torch import Tensor

from fedlocal.flower.client.masked_replies import (
    agree,
    check_weights,
    follow_roster,
    masker_of,
    new_offer,
)
from fedlocal.flower.client.method_node import MethodNode
from fedlocal.flower.client.node_build import node_of, restarted
from fedlocal.flower.client.node_request import NodeRequest, OwnSite
from fedlocal.flower.client.private_site import (
    charge_steps,
    check_private_request,
    get_site_gradients,
    raise_site_noise,
)
from fedlocal.flower.eager_steps import follow_server, report_status
from fedlocal.flower.handshake import read_token, write_greeting
from fedlocal.flower.limits.least_rows import check_trained_rows
from fedlocal.flower.limits.required_settings import check_requested
from fedlocal.flower.limits.settings import NO_LIMITS, Limits
from fedlocal.flower.node import LostError, Node, NodeState, StaleError
from fedlocal.flower.node_data import DATA, data_version, expected_data
from fedlocal.flower.node_file import DamagedState, load_records, save_records
from fedlocal.flower.node_models import CLOSING, keep_models
from fedlocal.flower.records import (
    TrainRequest,
    read_restart_seed,
    read_run_spec,
    read_state,
    read_train_request,
    write_answer,
    write_score,
    write_state,
)
from fedlocal.flower.refusals import (
    BROKEN,
    DIFFERENT,
    HOOK_FAILED,
    LOST,
    OTHER_DATA,
    STALE,
    HookFailed,
    Refused,
    kept_at_site,
    with_sender,
    write_refusal,
)
from fedlocal.flower.run_parts import explain_mismatch
from fedlocal.flower.secure.masks import Masker
from fedlocal.flower.secure.messages import NEW_OFFER, write_masked
from fedlocal.flower.transport import Machine
from fedlocal.methods.simulation import AnySimulation, get_device
from fedlocal.rounds.messages.packing import Header
from fedlocal.rounds.messages.payload import pack_model, pack_upload
from fedlocal.rounds.reset_buffers import all_with_buffers, are_reset, without_buffers
from fedlocal.rounds.run_state import Upload
from fedlocal.utils.determinism import cudnn_mode
from fedlocal.utils.device import describe_device
from fedlocal.utils.escaping import visible
from fedlocal.vectors.trees import leaves, take


def answer(
    node_request: NodeRequest, site: OwnSite, limits: Limits = NO_LIMITS
) -> tuple[RecordDict, RecordDict]:
    """Return the content of the reply, and the records to keep."""
    site = site._replace(name=site.name or str(node_request.partition))
    if limits.epsilon:
        # The server chooses a run's token, and could name a state that was computed without noise.
        state = Path(node_request.state or Path(limits.folder, "state"), "budget")
        node_request = node_request._replace(state=str(state))
    try:
        node, digest, deterministic = node_of(node_request, limits)
    except Refused as error:
        print(visible(f"this site refuses the run: {error}"), flush=True)
        return with_sender(write_refusal(DIFFERENT, str(error)), site.name), node_request.kept
    with cudnn_mode(deterministic):
        return answer_as(node, digest, node_request, site, limits)


def answer_as(
    node: Node | MethodNode,
    digest: str,
    node_request: NodeRequest,
    site: OwnSite,
    limits: Limits = NO_LIMITS,
) -> tuple[RecordDict, RecordDict]:
    """Return the reply of a given node; see `answer`."""
    kept = RecordDict(dict(node_request.kept))
    try:
        digests = [digest, read_run_spec(node_request.content).digest]
        if reason := explain_mismatch(node.sim, digests, node_request.content, kept):
            reply = write_refusal(DIFFERENT, reason)
        else:
            reply = _reply(node, node_request._replace(kept=kept), site, limits)
    except StaleError as error:
        reply = write_refusal(STALE, str(error))
    except (LostError, DamagedState) as error:
        reply = write_refusal(LOST, str(error))
    except HookFailed as error:
        # A site that cannot write its model does not make a finished run fail.
        reply = write_refusal(
            BROKEN if CLOSING in node_request.content else HOOK_FAILED, str(error)
        )
    except Refused as error:
        print(visible(f"this site refuses the request: {error}"), flush=True)
        reply = write_refusal(error.cause, str(error))
    except Exception as error:
        reply = write_refusal(BROKEN, _failure(node, error))
    return with_sender(reply, site.name) if node_request.kind == "query" else reply, kept


def _failure(node: Node | MethodNode, error: Exception) -> str:
    """Return what the server learns of an error; raise it again for Flower to report it."""
    if node.is_masked or node.data_digest:
        return kept_at_site(error)
    if not isinstance(error, KeyError | ValueError):
        raise error
    return f"the message cannot be read: {error}"


def _reply(
    node: Node | MethodNode, node_request: NodeRequest, site: OwnSite, limits: Limits
) -> RecordDict:
    """Do what a message asks for; `node_request.kept` is updated in place."""
    content, kept = node_request.content, node_request.kept
    masker = masker_of(node, node_request, site)
    rows, version = _own_data(node, node_request)
    if node_request.kind == "query":
        machine = Machine(
            0, node_request.partition, node_request.num_partitions, rows, node.outline
        )
        device = describe_device(get_device(node.sim))
        return write_greeting(machine, device, version, keeps_models=bool(site.folder))
    if masker is not None and NEW_OFFER in content:
        return write_masked([], new_offer(masker, kept))
    is_closing = CLOSING in content
    if rows and not is_closing and content.config_records[DATA] != expected_data(rows, version):
        return write_refusal(OTHER_DATA, f"its data have changed, and now have {rows} rows")
    request = read_train_request(content)
    file = Path(node_request.state) / f"{request.run}.npz" if node_request.state else None
    before = load_records(file) if file else kept
    if isinstance(node, Node) and (seed := read_restart_seed(content)) is not None:
        node = restarted(node, seed)
    if is_closing and site.folder:
        closing = content, site.name, Path(site.folder)
        if isinstance(node, Node):
            keep_models(node, _stored_state(node, before, request.run), request, *closing)
        else:
            node.keep_models(request, before, *closing)
        return write_answer([b"\1"] * len(request.delivery.plan.members))
    if _is_training(node, node_request, request):
        check_requested(node.sim, request.delivery.plan, limits)
    if isinstance(node, Node):
        # An evaluation has the index of the next round.
        number = request.delivery.plan.round_index + _is_training(node, node_request, request)
        follow_server(node, content, number)
        reply, after = _run_slots(node, node_request, request, before, masker, site, limits)
        report_status(node, content, reply)
    elif request.delivery.plan.scores:
        reply, after = node.score(request, before), None
    else:
        reply, after = node.train(request, before)
    if after is not None and file is not None:
        save_records(after, file)
    elif after is not None:
        kept.update(after)
    return reply


def _is_training(node: Node | MethodNode, node_request: NodeRequest, request: TrainRequest) -> bool:
    is_for_models = isinstance(node, Node) and node_request.kind == "evaluate"
    return not (request.delivery.plan.scores or is_for_models)


def _run_slots(
    node: Node,
    node_request: NodeRequest,
    request: TrainRequest,
    records: RecordDict,
    masker: Masker | None,
    site: OwnSite,
    limits: Limits,
) -> tuple[RecordDict, RecordDict | None]:
    """Return the reply to a request, and the node's new records if its clients have trained."""
    state, delivery = _stored_state(node, records, request.run), request.delivery
    node = raise_site_noise(node, node_request.content, limits)
    check_private_request(node, request, node_request.content)
    if delivery.plan.scores:
        return write_answer([write_score(score) for score in node.scores(state, delivery)]), None
    agreed = masker and agree(masker, node, node_request, request)
    if node_request.kind == "evaluate":
        return _vectors(node, request, node.models(state, delivery)), None
    if limits.least_rows and get_site_gradients(node) is None:
        check_trained_rows(node.sim, delivery.plan, limits.least_rows)
    if agreed:
        check_weights(agreed, request, limits)
    if agreed and site.folder:
        state = follow_roster(agreed, state, request, node_request.content, site.folder)
    if delivery.plan.gradients_only:
        gradients = node.gradients(state, delivery)
        reply = agreed.mask_gradients(gradients) if agreed else _vectors(node, request, gradients)
        return reply, None
    with charge_steps(node, state, request, limits):
        after, uploads = node.train(state, delivery)
    reply = agreed.mask_uploads(uploads) if agreed else _uploads(node, request, uploads)
    return reply, write_state(request.run, after)


def _own_data(node: Node | MethodNode, node_request: NodeRequest) -> tuple[int, int]:
    """Return the number of rows and the version of the node's local data; zeros without any."""
    if not node.data_digest:
        return 0, 0
    run, rows = read_token(node_request.content), _held(node.sim, node_request.partition)
    return rows, data_version(run, node.data_digest, rows, node_request.state, node_request.kept)


def _held(sim: AnySimulation, client: int) -> int:
    """Count the examples of a client, including its held-out examples."""
    held_out = 0 if sim.client_test is None else len(sim.client_test.rows[client])
    return len(sim.clients.examples(client)) + held_out


def _stored_state(node: Node, records: RecordDict, run: str) -> NodeState:
    """Read a node's state; version 0.4 also stored optimizer buffers that every round resets."""
    like, sim = node.init(), node.sim
    stored = len(records.array_records.get("kept", ()))
    if stored <= len([*leaves((like.states, like.anchor))]) or not are_reset(sim.strategy):
        return read_state(records, run, like)
    states = all_with_buffers(like.states, sim.strategy, sim.start.cpu(), like.rounds.size)
    state = read_state(records, run, like._replace(states=states))
    return state._replace(states=without_buffers(state.states))


def _uploads(node: Node, train_request: TrainRequest, uploads: Upload | None) -> RecordDict:
    plan, dtype = train_request.delivery.plan, node.sim.start.dtype
    payloads = []
    for row, (client, steps) in enumerate(zip(plan.members, plan.steps, strict=True)):
        examples = sum(len(chunk) for chunk in node.sim.clients.chunks[client])
        header = Header(int(client), plan.round_index, examples, int(steps))
        payloads.append(pack_upload(node.sim.messages.upload, take(uploads, row), header, dtype))
    return write_answer(payloads)


def _vectors(node: Node, train_request: TrainRequest, vectors: Tensor) -> RecordDict:
    plan = train_request.delivery.plan
    return write_answer(
        [
            pack_model(node.sim.messages.model, vector, int(client), plan.round_index)
            for client, vector in zip(plan.members, vectors, strict=True)
        ]
    )
