"""Train and evaluate a node's clients in a run of a `Strategy`."""

from dataclasses import dataclass, replace

from flwr.app import RecordDict
from torch import Tensor

from fedlocal.flower.limits.required_settings import (
    check_min_rows_per_train_loss,
    check_round_plan_allowed,
)
from fedlocal.flower.node.build import get_reseeded_node
from fedlocal.flower.node.masked_replies import (
    begin_masked_round,
    check_secure_aggregation_weights,
    open_masked_sum_session,
)
from fedlocal.flower.node.models import save_final_models
from fedlocal.flower.node.node import Node, Responder, Response, SiteTask, UploadReceiver
from fedlocal.flower.node.private_site import (
    apply_requested_noise_increase,
    charge_steps_to_privacy_budget,
    check_dp_sgd_request,
    get_site_dp_mechanism,
)
from fedlocal.flower.protocol.records import (
    EAGER,
    TrainRequest,
    add_eager_fallback_flag,
    encode_reply,
    encode_score,
    read_batch_positions,
    read_restart_seed,
)
from fedlocal.flower.protocol.refusals import Refused
from fedlocal.flower.protocol.sums import SUMS, create_node_sums, encode_summed_reply
from fedlocal.rounds.cohorts.cohort import restrict_plan_members
from fedlocal.rounds.cohorts.streaming import UploadSums
from fedlocal.rounds.messages.packing import Header
from fedlocal.rounds.messages.payload import pack_model, pack_upload
from fedlocal.rounds.privacy.randomness import has_node_noise
from fedlocal.rounds.run_state import RoundPlan, Upload
from fedlocal.rounds.simulation import find_lr_schedule_round
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import Tree, take


@dataclass(frozen=True)
class StrategyResponder(Responder):
    """Handler of the server's requests to a node whose clients train with a `Strategy`."""

    node: Node

    def respond(self, task: SiteTask) -> Response:
        content = task.message.content
        plan = task.request.delivery.plan
        node = self._get_node_of_attempt(task)
        if is_training := not (plan.scores or task.message.kind == "evaluate"):
            check_round_plan_allowed(node.sim, plan, task.limits)
        # An evaluation has the index of the next round.
        round_number = (
            find_lr_schedule_round(node.sim, plan) + 1 if is_training else plan.round_index
        )
        # Once any node has fallen back from traced to eager steps, all nodes do.
        server_reason = "a node has stopped tracing" if EAGER in content else ""
        node.sim.tracing.begin_round(round_number, round_number == node.sim.rounds, server_reason)
        response = _compute_response(node, task)
        # In a private or masked run, the flag could reveal something about the site's data.
        is_private = node.sim.account is not None or node.sim.objective.private is not None
        if not (EAGER in content or node.is_masked or is_private):
            add_eager_fallback_flag(response.reply, node.sim.tracing)
        return response

    def save_models(self, task: SiteTask) -> None:
        save_final_models(self._get_node_of_attempt(task), task)

    def _get_node_of_attempt(self, task: SiteTask) -> Node:
        """Return the node, reseeded after a restart, and for each run that uses its key."""
        seed = read_restart_seed(task.message.content)
        if seed is None and not has_node_noise(self.node.sim):
            return self.node
        return get_reseeded_node(self.node, task.request.run, seed)


def _compute_response(node: Node, task: SiteTask) -> Response:
    """Enforce the site's rules, and compute the requested scores, models, gradients or updates."""
    node_request, request, store, masker, site, limits = task
    delivery = request.delivery
    is_summed = SUMS in node_request.content
    if is_summed and (site.folder or node.data_digest or node.is_masked):
        raise Refused("only the nodes of Flower's engine reply with unmasked sums")
    node = apply_requested_noise_increase(node, node_request.content, limits)
    check_dp_sgd_request(node, request, node_request.content)
    if delivery.plan.scores:
        scores = [*node.score_clients(store, delivery)]
        return Response(encode_reply([*map(encode_score, scores)]), scores=scores)
    masked_sum = masker and open_masked_sum_session(masker, node, node_request, request)
    if node_request.kind == "evaluate":
        models = node.compute_start_models(store, delivery)
        return Response(_encode_vector_reply(node, request, models))
    positions = read_batch_positions(node_request.content, node.sim.batch_order)
    if limits.least_rows and get_site_dp_mechanism(node) is None:
        check_min_rows_per_train_loss(node.sim, delivery.plan, positions, limits.least_rows)
    if masked_sum:
        check_secure_aggregation_weights(masked_sum, request, limits)
    if masked_sum and site.folder:
        if begin_masked_round(masked_sum, task):
            node = replace(node, resets_corrections=True)
    if delivery.plan.gradients_only:
        gradients = node.compute_gradients(store, delivery)
        if masked_sum:
            return Response(masked_sum.mask_gradients(gradients))
        return Response(_encode_vector_reply(node, request, gradients))
    if is_summed and len(delivery.plan.members):
        return _train_and_sum(node, task, positions)
    with charge_steps_to_privacy_budget(node, store, request, limits):
        states, uploads = node.train(store, delivery, positions)
    if masked_sum:
        reply = masked_sum.mask_uploads(uploads)
    else:
        reply = _encode_upload_reply(node, delivery.plan, uploads)
    losses = () if uploads is None or node.sim.objective.private else uploads.loss.tolist()
    return Response(reply, states, losses)


def _train_and_sum(node: Node, task: SiteTask, positions: IntArray | None) -> Response:
    """Train the requested clients, and add up their uploads a group at a time."""
    delivery = task.request.delivery
    plan = delivery.plan
    is_checked = node.sim.tracing.last_check_round == node.sim.tracing.round_number
    started = list[UploadSums]()

    def start_sums(choice: Tree) -> UploadReceiver:
        started.append(create_node_sums(node.sim, task.message.content, plan.members, choice))
        return add_group

    def add_group(rows: IntArray, group: tuple[Upload, Tensor]) -> None:
        if is_checked:
            # A message that does not fit its declared format fails here as in a deployment.
            _encode_upload_reply(node, restrict_plan_members(plan, rows), group[0])
        started[0].put(rows, group)

    states, _ = node.train(task.store, delivery, positions, start_sums)
    return Response(encode_summed_reply(started[0]), states)


def _encode_upload_reply(node: Node, plan: RoundPlan, uploads: Upload | None) -> RecordDict:
    """Serialize the clients' training results into the reply to the server, one payload each.

    `uploads` has one row for each member of the plan, and is None if the plan has no members.
    """
    dtype = node.sim.start.dtype
    payloads = []
    for row, (client, steps) in enumerate(zip(plan.members, plan.steps, strict=True)):
        examples = sum(len(chunk) for chunk in node.sim.clients.chunks[client])
        header = Header(int(client), plan.round_index, examples, int(steps))
        payloads.append(pack_upload(node.sim.messages.upload, take(uploads, row), header, dtype))
    return encode_reply(payloads)


def _encode_vector_reply(node: Node, train_request: TrainRequest, vectors: Tensor) -> RecordDict:
    """Return a reply with one uncompressed model or gradient for each requested client."""
    plan = train_request.delivery.plan
    return encode_reply(
        [
            pack_model(node.sim.messages.model, vector, int(client), plan.round_index)
            for client, vector in zip(plan.members, vectors, strict=True)
        ]
    )
