"""Train and evaluate a node's clients in a run of a `fedlocal.Method`."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from traceback import print_exception

from torch import nn

from fedlocal.data.lazy.examples import is_data_loading_error
from fedlocal.flower.limits.required_settings import check_round_plan_allowed
from fedlocal.flower.node.models import write_models
from fedlocal.flower.node.node import BaseNode, LostError, Responder, Response, SiteTask
from fedlocal.flower.node.store import NodeStore
from fedlocal.flower.protocol.method_payloads import (
    EMPTY_PAYLOAD,
    decode_payload,
    encode_payload,
    encode_scores_by_eval_set,
    encode_update,
)
from fedlocal.flower.protocol.records import (
    CLIENT,
    NO_ROUND,
    StateKey,
    TrainRequest,
    encode_reply,
    read_batch_positions,
)
from fedlocal.flower.protocol.refusals import HookFailed, log_and_redact_error
from fedlocal.methods.clients import ClientRunner
from fedlocal.methods.optimizers import RoundSteps
from fedlocal.methods.packing import Packed
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.rounds.metrics import LOCAL_LOSS
from fedlocal.runs.results.model_files import list_trainable_param_names
from fedlocal.settings.errors import describe_user_code_error
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import MethodError


@dataclass(frozen=True, eq=False)
class _HeldPacked:
    """The `HeldState` of a method's client."""

    state: Packed

    @property
    def nbytes(self) -> int:
        return sum(tensor.nbytes for tensor in self.state.tensors)

    def copy(self) -> _HeldPacked:
        # Like one process, which also keeps the state as the runner has returned it.
        return self

    def serialize(self) -> bytes:
        return encode_payload(self.state)


@dataclass(frozen=True, eq=False)
class MethodNode(BaseNode[MethodSimulation], Responder):
    """Trains and evaluates one node's clients with a `fedlocal.Method`."""

    @cached_property
    def _runner(self) -> ClientRunner:
        return ClientRunner(self.sim)

    def respond(self, task: SiteTask) -> Response:
        if task.request.delivery.plan.scores:
            return self._score_clients(task.request, task.store)
        check_round_plan_allowed(self.sim, task.request.delivery.plan, task.limits)
        positions = read_batch_positions(task.message.content, self.sim.batch_order)
        return self._train_clients(task.request, task.store, positions)

    def _train_clients(
        self, request: TrainRequest, store: NodeStore, positions: IntArray | None
    ) -> Response:
        """Train the requested clients from these `positions` in their batch sequences, if any."""
        plan = request.delivery.plan
        index = plan.round_index
        payloads = []
        steps = RoundSteps(index, plan.first_step, int(plan.steps.max(initial=1)))
        states = dict[StateKey, bytes]()
        losses = []
        for row, (client, message, stored) in enumerate(self._decode_client_inputs(request, store)):
            position = 0 if positions is None else int(positions[row])
            with self._wrap_hook_errors():
                update = self._runner.train(client, steps, message, stored, position)
            payloads.append(encode_update(update, index + 1))
            if LOCAL_LOSS in update.logs:
                losses.append(update.logs[LOCAL_LOSS])
            if update.stored is not None:
                key = CLIENT, client, index
                # The server may discard the reply, and return to the counted state.
                counted = int(request.delivery.counted_rounds[row])
                if not store.hold(key, _HeldPacked(update.stored), counted):
                    states[key] = encode_payload(update.stored)
        return Response(encode_reply(payloads), states, losses)

    def _score_clients(self, request: TrainRequest, store: NodeStore) -> Response:
        """Score each requested client with the received model, or else with its personal model."""
        round_number = request.delivery.plan.round_index
        payloads = []
        client_scores = []
        for client, model, stored in self._decode_client_inputs(request, store):
            with self._wrap_hook_errors():
                scores = self._runner.score(
                    client, round_number, None if model == EMPTY_PAYLOAD else model, stored
                )
            payloads.append(encode_scores_by_eval_set(scores))
            if "client" in scores:
                client_scores.append(scores["client"])
        return Response(encode_reply(payloads), scores=client_scores)

    def save_models(self, task: SiteTask) -> None:
        members = self._decode_client_inputs(task.request, task.store)
        models = (self._load_model(*member) for member in members)
        parts = ((model, list_trainable_param_names(model), {}) for model in models)
        write_models(parts, self.sim.keeps_models, self, task)

    def _load_model(self, client: int, model: Packed, stored: Packed | None) -> nn.Module:
        """Return the global model, or the client's personal model if the message has none."""
        with self._wrap_hook_errors():
            if model == EMPTY_PAYLOAD:
                return self._runner.load(client, stored)[0]
            return self._runner.load_global_model(model)

    def _decode_client_inputs(
        self, request: TrainRequest, store: NodeStore
    ) -> Iterator[tuple[int, Packed, Packed | None]]:
        """Decode the inputs of each requested client.

        Yields:
            The client's id, the server's payload for it, and its state after its last round that
            the server has counted (None before its first round).
        """
        delivery = request.delivery
        keys = delivery.list_counted_states()
        for key, row in zip(keys, delivery.model_indices.tolist(), strict=True):
            _, client, counted = key
            if client not in self.clients or row not in range(len(delivery.payloads)):
                raise ValueError(f"it asks for client {client}, which is not on this node")
            state = None if counted == NO_ROUND else _read_state(store, key)
            yield client, decode_payload(delivery.payloads[row])[0], state

    @contextmanager
    def _wrap_hook_errors(self) -> Iterator[None]:
        """Turn an error into HookFailed, without text that may quote the site's own data."""
        try:
            yield
        except Exception as error:
            if is_data_loading_error(error):
                raise
            location, reason = _split_error_location(error)
            if self.data_digest:
                reason = log_and_redact_error(error)
            elif not isinstance(error, MethodError):
                print_exception(error)
                reason = describe_user_code_error(error) or f"{type(error).__name__}: {reason}"
            raise HookFailed(f"{location}: {reason}" if location else reason) from error


def _read_state(store: NodeStore, key: StateKey) -> Packed:
    """Return a client's held or serialized state; raise LostError if the node has neither."""
    if isinstance(held := store.find_held(key), _HeldPacked):
        return held.state
    if (stored := store.read(key)) is None:
        raise LostError(f"this node has lost the state that client {key[1]} keeps")
    return decode_payload(stored)[0]


def _split_error_location(error: Exception) -> tuple[str, str]:
    """Return (location, message) for an error raised in a hook of a user's `Method`.

    The location is the text attached to the error that says which hook call failed; "" for none.
    """
    if not getattr(error, "is_located", False):
        return "", str(error)
    if isinstance(error, MethodError):
        location, _, reason = str(error).partition(": ")
        return f"in {location}", reason
    return error.__notes__[-1], str(error)
