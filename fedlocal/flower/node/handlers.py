"""Compute a node's replies, in the short-lived ClientApp process or in the node's worker."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from errno import ESTALE
from functools import partial
from pathlib import Path
from traceback import print_exception

from flwr.app import RecordDict
from torch import OutOfMemoryError

from fedlocal.data.lazy.examples import is_data_loading_error
from fedlocal.flower.host.event_log import (
    add_timestamp,
    append_error,
    append_event,
    capture_warnings_in_site_log,
)
from fedlocal.flower.host.software import digest_code
from fedlocal.flower.limits.settings import NO_LIMITS, Limits
from fedlocal.flower.node.build import get_or_build_node
from fedlocal.flower.node.data import DataHistory, SiteSplit, get_or_create_file_tracker
from fedlocal.flower.node.held_states import HoldingStore, get_worker_memory
from fedlocal.flower.node.masked_replies import (
    load_secure_aggregation_masker,
    rotate_one_time_key,
)
from fedlocal.flower.node.method_node import MethodNode
from fedlocal.flower.node.node import LostError, Node, SiteTask, StaleError
from fedlocal.flower.node.request import NodeRequest, OwnSite
from fedlocal.flower.node.store import (
    MODEL,
    DamagedState,
    NodeStore,
    RecordStore,
    load_records,
    open_file_store,
)
from fedlocal.flower.node.strategy_responder import StrategyResponder
from fedlocal.flower.protocol.handshake import (
    CODE_MISMATCH_WARNING,
    DATA,
    RECORDED,
    add_split_status,
    encode_data_size_and_version,
    encode_handshake_reply,
    explain_version_mismatch,
    read_code_digest,
    read_run_token,
)
from fedlocal.flower.protocol.held_states import HOLD, SAVE, read_checkpointed_states
from fedlocal.flower.protocol.records import (
    CLOSING,
    TrainRequest,
    decode_run_spec,
    decode_train_request,
    encode_reply,
)
from fedlocal.flower.protocol.refusals import (
    DATA_CHANGED,
    HOOK_FAILED,
    LOST_STATE,
    REQUEST_FAILED,
    RUN_MISMATCH,
    STALE_MODEL,
    HookFailed,
    Refused,
    add_site_name_and_version,
    encode_refusal,
    flag_refusal_as_transient,
    flag_refusal_as_unreadable_data,
    log_and_redact_error,
)
from fedlocal.flower.protocol.run_comparison import explain_run_mismatch
from fedlocal.flower.protocol.transport import Machine
from fedlocal.flower.secure.messages import NEW_OFFER, encode_masked_reply
from fedlocal.methods.simulation import AnySimulation, get_device
from fedlocal.migrations.deployment import read_earlier_node_states
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.simulation import Simulation, find_lr_schedule_round
from fedlocal.settings.errors import describe_user_code_error
from fedlocal.utils.checks import HookError, list_causes
from fedlocal.utils.deviations import accept
from fedlocal.utils.machine.device import describe_device, use_cudnn_determinism
from fedlocal.vectors.trees import leaves

_TRANSIENT_ERRORS = MemoryError, OutOfMemoryError, TimeoutError, ConnectionError


def answer(
    node_request: NodeRequest, site: OwnSite, limits: Limits = NO_LIMITS
) -> tuple[RecordDict, RecordDict]:
    """Handle one message from the server, and log any warnings in the site's folder.

    This is the entry point that the ClientApp calls, directly or in its worker process. `limits`
    are the site's privacy restrictions. The reply is a refusal if the request breaks them, or if
    the site cannot build the run.

    Returns:
        The content of the reply, and the records that the node stores until the next message.
    """
    site = site._replace(name=site.name or str(node_request.partition))
    if limits.epsilon:
        # The server chooses a run's token, and could name a state that was computed without noise.
        state = Path(node_request.state or Path(limits.folder, "state"), "budget")
        node_request = node_request._replace(state=str(state))
    with capture_warnings_in_site_log(site.folder, is_new_run=node_request.kind == "query"):
        try:
            node, digest, deterministic, accepted, split = get_or_build_node(node_request, limits)
        except Refused as error:
            _log_refusal(site, node_request, str(error))
            refusal = add_site_name_and_version(encode_refusal(RUN_MISMATCH, str(error)), site.name)
            # A refusal by a rule has no cause.
            if node_request.data and error.__cause__ is not None:
                append_error(site.folder, error.__cause__)
                _flag_transient_or_data_fault(refusal, error)
            return refusal, node_request.kept
        with use_cudnn_determinism(deterministic), accept(*accepted):
            return handle_with_node(node, digest, node_request, site, limits, split)


def handle_with_node(
    node: Node | MethodNode,
    digest: str,
    node_request: NodeRequest,
    site: OwnSite,
    limits: Limits = NO_LIMITS,
    split: SiteSplit | None = None,
) -> tuple[RecordDict, RecordDict]:
    """Handle a message as `answer` does, with a node that is built; convert errors to refusals.

    `fedlocal.flower.node.build.BuiltNode` describes `node`, `digest` and `split`.
    """
    stored_records = RecordDict(dict(node_request.kept))
    try:
        digests = [digest, decode_run_spec(node_request.content).digest]
        if reason := explain_run_mismatch(node.sim, digests, node_request.content, stored_records):
            reply = encode_refusal(RUN_MISMATCH, reason)
            # After any other message, the server sends a handshake, which may still succeed.
            if node_request.kind == "query":
                _log_refusal(site, node_request, reason)
        else:
            reply = _dispatch_request(
                node, node_request._replace(kept=stored_records), site, limits, split
            )
    except StaleError as error:
        reply = encode_refusal(STALE_MODEL, str(error))
    except (LostError, DamagedState) as error:
        reply = encode_refusal(LOST_STATE, str(error))
    except HookFailed as error:
        append_error(site.folder, error.__cause__ or error)
        # A site that cannot write its model does not make a finished run fail.
        cause = REQUEST_FAILED if CLOSING in node_request.content else HOOK_FAILED
        reply = encode_refusal(cause, str(error))
    except Refused as error:
        _log_site_event(site, f"this site refuses the request: {error}")
        reply = encode_refusal(error.cause, str(error))
    except Exception as error:
        append_error(site.folder, error)
        reply = encode_refusal(REQUEST_FAILED, _describe_error_for_server(node, site, error))
        if is_data_loading_error(error):
            _flag_transient_or_data_fault(reply, error)
    if node_request.kind == "query":
        reply = add_site_name_and_version(reply, site.name)
    return reply, stored_records


def _log_refusal(site: OwnSite, node_request: NodeRequest, reason: str) -> None:
    """Log why the site refuses a run.

    If the server has a different version of fedlocal, that is logged instead of `reason`.
    """
    reason = explain_version_mismatch(node_request.content) or reason
    _log_site_event(site, f"this site refuses the run: {reason}")


def _flag_transient_or_data_fault(refusal: RecordDict, error: Exception) -> None:
    """Flag in a refusal reply, in place, whether the site's data loading `error` is temporary.

    Lack of memory and storage outages are flagged as transient. Any other error is flagged as a
    fault of the data, which tells the server that waiting does not help.
    """
    for cause in list_causes(error):
        if isinstance(cause, _TRANSIENT_ERRORS) or getattr(cause, "errno", None) == ESTALE:
            flag_refusal_as_transient(refusal)
            return
    flag_refusal_as_unreadable_data(refusal)


def _describe_error_for_server(node: Node | MethodNode, site: OwnSite, error: Exception) -> str:
    """Return the text that the server may see about an error in handling its request.

    With local data or secure aggregation, the error is logged locally and the text is redacted.
    Otherwise data read errors and malformed messages are described in full, and any other error is
    re-raised for Flower to report.
    """
    # A node of the engine has no folder, and no log that the user would see.
    if node.data_digest or (node.is_masked and site.folder):
        return log_and_redact_error(error)
    if is_data_loading_error(error):
        # All machines have these data, so the error text reveals nothing.
        print_exception(error)
        return f"{type(error).__name__}: {error}"
    if not isinstance(error, KeyError | ValueError) or describe_user_code_error(error):
        raise error
    return str(error) if isinstance(error, HookError) else f"the message cannot be read: {error}"


def _dispatch_request(
    node: Node | MethodNode,
    node_request: NodeRequest,
    site: OwnSite,
    limits: Limits,
    split: SiteSplit | None,
) -> RecordDict:
    """Route a server message by its purpose, and return the content of the reply.

    A message asks for a handshake, a new secure aggregation key, training, evaluation, or saving
    the held states or the final model. Training and evaluation are refused if the local data are
    not the version that the server expects.

    The node's stored records in `node_request.kept` are updated in place.
    """
    content = node_request.content
    stored_records = node_request.kept
    masker = load_secure_aggregation_masker(node, node_request, site)
    history = None
    num_rows = 0
    data_version = 0
    outline = node.outline
    report = partial(_log_site_event, site)
    if node.data_digest:
        # Masked and private runs refuse all changed data.
        is_strict = node.is_masked or node.sim.account is not None
        tracker = None if is_strict else get_or_create_file_tracker(node.sim)
        history = DataHistory(read_run_token(content), node_request.state, stored_records, tracker)
        num_rows = len(node.sim.clients.examples(node_request.partition))
        if node.sim.client_test is not None:
            num_rows += len(node.sim.client_test.rows[node_request.partition])
        if split is not None and node_request.kind == "query":
            status = split.handle_handshake(
                node_request, node.data_digest, not history.is_empty, report
            )
            outline = add_split_status(outline, status)
        # A history started here would later be mistaken for proof that the data are unchanged.
        if split is None or split.status == RECORDED or not history.is_empty:
            data_version = history.register_version(node.data_digest, num_rows, report)
    if node_request.kind == "query":
        if read_code_digest(content) != digest_code():
            report(f"warning: this site {CODE_MISMATCH_WARNING}")
        machine = Machine(0, node_request.partition, node_request.num_partitions, num_rows, outline)
        device = describe_device(get_device(node.sim))
        return encode_handshake_reply(machine, device, data_version, keeps_models=bool(site.folder))
    if masker is not None and NEW_OFFER in content:
        return encode_masked_reply([], rotate_one_time_key(masker, stored_records))
    is_closing = CLOSING in content
    if num_rows and not is_closing:
        if content.config_records[DATA] != encode_data_size_and_version(num_rows, data_version):
            reason = f"its data have changed, and now have {num_rows} rows"
            return encode_refusal(DATA_CHANGED, reason)
    if split is not None and not is_closing:
        if not split.is_usable(node_request, node.data_digest):
            return encode_refusal(DATA_CHANGED, "it cannot tell which of its rows are held out")
        split.save(node_request, report)
        if history is not None and history.is_empty:
            history.register_version(node.data_digest, num_rows, report)
    request = decode_train_request(content)
    responder = StrategyResponder(node) if isinstance(node, Node) else node
    with _open_store(node, node_request, request.run) as store:
        if HOLD in content:
            if site.folder or node.data_digest or masker:
                raise Refused("only the nodes of Flower's engine hold states in memory")
            members = request.delivery.plan.members
            checkpointed = read_checkpointed_states(content, members)
            memory = get_worker_memory(request.run)
            store = HoldingStore(store, memory, get_device(node.sim), checkpointed)
            if SAVE in content:
                store.save(request.delivery.list_counted_states())
                return encode_reply([b"\1"] * len(members))
        task = SiteTask(node_request, request, store, masker, site, limits)
        if is_closing and site.folder:
            responder.save_models(task)
            return encode_reply([b"\1"] * len(request.delivery.plan.members))
        reply, states, losses, scores = responder.respond(task)
        if history is not None:
            history.record_used_files(data_version)
        if states is not None:
            models = [key for key in states if key[0] == MODEL]
            store.write(states, [*request.delivery.list_counted_states(), *models])
    if states is not None and len(request.delivery.plan.members) and (site.folder or num_rows):
        _log_site_event(site, _describe_round(request, node.sim, losses))
    if num_rows:
        for score in scores:
            append_event(site.folder, _describe_score(request, score))
    return reply


def _open_store(
    node: Node | MethodNode, node_request: NodeRequest, run: str
) -> AbstractContextManager[NodeStore]:
    """Open the node's states of a run: in its state folder, or else in Flower's context."""
    if not node_request.state:
        return nullcontext(RecordStore(node_request.kept, run))
    folder = Path(node_request.state)
    read_first = partial(read_earlier_node_states, folder, run, node, load_records, leaves)
    return open_file_store(folder, run, read_first)


def _describe_score(request: TrainRequest, score: ClientScore) -> str:
    """Format a client's test scores as a line for the site's log."""
    values = ", ".join(
        f"{name} {value:.4g}" for name, value in score.values.items() if value is not None
    )
    plan = request.delivery.plan
    return f"run {request.run[:8]}  test set after round {plan.round_index}: {values}"


def _describe_round(request: TrainRequest, sim: AnySimulation, losses: Sequence[float]) -> str:
    """Format the round number and the mean local loss as a line for the site's log."""
    plan = request.delivery.plan
    index = find_lr_schedule_round(sim, plan) if isinstance(sim, Simulation) else plan.round_index
    loss = f"  local loss {sum(losses) / len(losses):.4g}" if losses else ""
    return f"run {request.run[:8]}  round {index + 1}/{sim.rounds}{loss}"


def _log_site_event(site: OwnSite, text: str) -> None:
    """Write a dated line to the node's output and to the log in its folder."""
    print(add_timestamp(text), flush=True)
    append_event(site.folder, text)
