"""The server of a `fedlocal.Method`: set it up, broadcast, receive the replies, and aggregate."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import isnan
from typing import Any, cast

import numpy as np
import torch
from torch import nn

from fedlocal.methods.hooks import ContextSnapshot, HookCall
from fedlocal.methods.messages import Outbox, count_message_bytes, is_finite
from fedlocal.methods.method import overrides_hook
from fedlocal.methods.model_watch import GlobalModelWatch
from fedlocal.methods.packing import (
    Flag,
    Number,
    Packed,
    are_equal,
    can_pack,
    copy_tensor,
    is_dense,
    pack,
    read_numbers,
    unpack,
    unpack_read_only,
    unpack_view,
)
from fedlocal.methods.participants import RoundMetricLog, Server
from fedlocal.methods.protocol import (
    DIAGNOSTICS,
    MEAN_LR,
    MISSING_EXAMPLES,
    TAKEN_BATCHES,
    UPDATED_STATISTICS,
    is_model_poisoning_attack,
)
from fedlocal.methods.protocol_use import UnusedSettingsWatch
from fedlocal.methods.simulation import MethodSimulation, Update
from fedlocal.methods.state.module_values import (
    ModuleStateRestorer,
    enter_train_mode,
    has_default_state_handling,
    list_layers_kept_in_eval_mode,
)
from fedlocal.methods.state.store import StateStore
from fedlocal.objective.precision import widen_to_float32
from fedlocal.rounds.attacks import Overheard, UpdateAttack
from fedlocal.rounds.evaluations.client_columns import Columns
from fedlocal.rounds.evaluations.columns import TRAIN_OBJECTIVE
from fedlocal.rounds.extensions.attack import compute_forger_mask
from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.rounds.metrics import LOCAL_LOSS
from fedlocal.utils.checks import MethodError
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import Tree

log = get_logger(__name__)


class ServerRunner:
    """Runs the server-side hooks of a `fedlocal.Method`.

    It calls `setup_server` at construction, and `broadcast` and `aggregate` in each round. The same
    module and optimizer objects serve all rounds; the caller stores their values with `save` after
    a round, and restores them with `load`.

    Attributes:
        model: `server.model`, with the values that were loaded last.
        has_global_model: Whether that model is the run's result. Otherwise the clients' models are.
        watch: Warns of mishandled running statistics and frozen parameters in the global model.
        protocol_watch: Reports run settings that the hooks ignore.
        objective_column: Decides whether the metric `train_objective` comes from evaluations or
            from the values that the method logs.
    """

    def __init__(self, sim: MethodSimulation) -> None:
        self._sim = sim
        self._sizes = tuple(sim.clients.sizes.tolist())
        self._state = dict[Any, Any]()
        self._logs = RoundMetricLog()
        initial_model = None if sim.model is None else sim.create_model(0)
        self.model = initial_model
        self._eval_layers: list[nn.Module] = []
        call = HookCall("setup_server")
        server = self._create_server_view(0, [])
        with sim.hooks.locate_errors(call):
            sim.hooks.run(call, server)
            model: Any = server.model
            if not isinstance(model, nn.Module) and not (model is None and sim.keeps_models):
                kind = type(model).__name__
                raise MethodError(f"server.model must be a torch.nn.Module, got {kind}")
            self.model = None if model is None else model.to(sim.device)
            if sim.link is not None and self.model is not None:
                sim.link.check_model(self.model)
            is_replaced = self.model is not initial_model
            self.has_global_model = self.model is not None and (is_replaced or not sim.keeps_models)
            self._store = StateStore(sim, "server", self._state, self.model)
            self._model_values = None if self.model is None else ModuleStateRestorer(self.model)
        self._eval_layers = list_layers_kept_in_eval_mode(self.model)
        self.protocol_watch = UnusedSettingsWatch(sim)
        self.objective_column = ObjectiveColumnResolver()
        watched_model = cast(nn.Module, self.model) if self.has_global_model else nn.Module()
        self.watch = GlobalModelWatch(sim, watched_model)

    def load(self, stored: Packed) -> dict[Any, Any]:
        """Restore `server.model` and `server.state`, clear the logs, and return `server.state`."""
        self._state = self._store.load(stored)
        self._logs = RoundMetricLog()
        return self._state

    def save(self, call: HookCall, carried: Any = None) -> Packed:
        """Return a serialized copy of `server.model` and `server.state`.

        Args:
            call: The hook call to name in error messages.
            carried: State that hooks do not see, such as the position in the learning rate
                schedule, to store too.
        """
        with self._sim.hooks.locate_errors(call):
            return self._store.save(self._state, carried)

    def is_model_used(self) -> bool:
        """Return whether `model` is the global model or has been changed by a hook."""
        if self.has_global_model or self.model is None or self._sim.model is None:
            return self.has_global_model
        initial = self._sim.model.state_dict()
        entries = self.model.state_dict().items()
        tensors = ((name, value) for name, value in entries if torch.is_tensor(value))
        return not all(are_equal(tensor, initial.get(name)) for name, tensor in tensors)

    def pack_model(self) -> Packed:
        """Return the values of the global model, for `ClientRunner.load_global_model`."""
        assert self._model_values is not None
        values = self._model_values.read("server.model")
        for changes in values["attributes"].values():
            for key in [key for key, value in changes.items() if not can_pack(value)]:
                del changes[key]
        return pack(values, "server.model", self._sim.constants)

    def compute_logs(self) -> dict[str, float]:
        """Return the metrics that the hooks have logged since `load`."""
        return read_numbers(self._logs.compute_means())

    def broadcast(self, number: int, selected: list[int]) -> dict[int, Packed]:
        """Run the `broadcast` hook, and return the packed message for each selected client."""
        sim = self._sim
        server = self._create_server_view(number, selected)
        outbox = Outbox(sim.device)
        messages = {}
        is_plain = self.model is None or has_default_state_handling(self.model)
        is_shared = is_plain and not overrides_hook(sim.method, "broadcast")
        # If all clients get the same message, one call of the hook is enough.
        receivers = selected[:1] if is_shared else selected
        for client in receivers:
            call = HookCall("broadcast", number, client)
            with sim.hooks.locate_errors(call):
                message = sim.hooks.run(call, server, client)
                messages[client] = outbox.copy_message(pack(message, "the message", sim.constants))
            self.watch.check_message("broadcast", messages[client])
        return {client: messages[selected[0] if is_shared else client] for client in selected}

    def aggregate(self, number: int, ids: list[int], pairs: Iterator[tuple[int, Any]]) -> None:
        """Run the `aggregate` hook on the (client id, reply) pairs, then consume unread ones."""
        sim = self._sim
        call = HookCall("aggregate", number)
        check = partial(sim.hooks.check_method_unchanged, call)
        replies = Replies(pairs, len(ids), sim.device, check)
        with sim.hooks.locate_errors(call):
            result = sim.hooks.run(call, self._create_server_view(number, ids), replies)
            if result is not None:
                raise MethodError(
                    f"it returned a {type(result).__name__}, which nothing reads; change"
                    " server.model or server.state in place, and record metrics with server.log()"
                )
            replies.finish()

    def _create_server_view(self, round_number: int, selected: Sequence[int]) -> Server:
        """Return the `Server` object that a hook receives."""
        sim = self._sim
        model = self.model
        if model is not None:
            enter_train_mode(model, self._eval_layers)
        return Server(
            model=model,
            round=round_number,
            state=self._state,
            selected=[*selected],
            num_examples=self._sizes,
            device=sim.device,
            public=sim.public,
            _create_model=sim.new_model,
            _weights=sim.weights,
            _logs=self._logs,
        )


class Replies:
    """A single-use iterable of a round's (client id, reply) pairs, as `aggregate` receives it.

    A client may train lazily, when its pair is read. The constructor's `check` callback runs before
    each read, to verify that `aggregate` has not modified the method object.
    """

    def __init__(
        self,
        pairs: Iterator[tuple[int, Any]],
        count: int,
        device: torch.device,
        check: Callable[[], None],
    ) -> None:
        self._pairs = pairs
        self._count = count
        self._check = check
        self._outer = ContextSnapshot(device)
        self._has_begun = False
        self._error: BaseException | None = None

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        if self._has_begun:
            raise MethodError(
                "replies can be iterated only once; keep them all with replies = dict(replies)"
            )
        self._has_begun = True
        return iter(self._read_next_isolated, None)

    def finish(self) -> None:
        """Re-raise a client error that `aggregate` caught, or train the clients it did not read."""
        if self._error is not None:
            raise self._error
        deque(iter(self._read_next_isolated, None), maxlen=0)

    def _read_next_isolated(self) -> tuple[int, Any] | None:
        """Return the next pair or None, outside the contexts of `aggregate`; record any error."""

        def read_next() -> tuple[int, Any] | None:
            # A change that `aggregate` has made must not be blamed on `train`.
            self._check()
            return next(self._pairs, None)

        try:
            return self._outer.run(read_next)
        except BaseException as error:
            self._error = error
            raise


@dataclass
class Inbox:
    """Streams a round's replies to the server, and records the clients' costs, logs and states.

    The host does not wait for a GPU between clients, unless `guard=skip` must judge each reply. So
    all that follows from logs and from the guard is complete only after `read_reports`.

    Attributes:
        sim: The run.
        watch: Checks the replies for frozen parameters.
        round_index: The index of the round, from 0.
        broadcast: The message to all clients, if replies are converted to differences from it.
        attack_state: The state of a model poisoning attack.
        diagnostics: The largest value that any client has reported for each of `DIAGNOSTICS`.
        shared_diagnostics: The `DIAGNOSTICS` that all clients have reported.
        missing_examples: The total number of examples missing from incomplete batches.
        taken_batches: The number of batches that each client consumed from its sequence.
        steps: Each client's number of local steps.
        mean_lrs: Each client's mean learning rate.
        nbytes: The size of each client's reply in bytes.
        logs: The logged metrics of each client whose reply was accepted.
        client_states: The next state of each client whose reply was accepted.
        non_finite_clients: The clients whose reply or loss is not finite.
    """

    sim: MethodSimulation
    watch: GlobalModelWatch
    round_index: int
    broadcast: Any
    attack_state: Tree
    diagnostics: dict[str, float] = field(default_factory=dict)
    shared_diagnostics: set[str] = field(default_factory=DIAGNOSTICS.copy)
    missing_examples: float = 0
    taken_batches: dict[int, int] = field(default_factory=dict)
    steps: dict[int, int] = field(default_factory=dict)
    mean_lrs: dict[int, float] = field(default_factory=dict)
    nbytes: dict[int, int] = field(default_factory=dict)
    logs: dict[int, dict[str, float]] = field(default_factory=dict)
    client_states: dict[int, Any] = field(default_factory=dict)
    non_finite_clients: list[int] = field(default_factory=list)
    # Each client's logs, and whether its reply is finite.
    _reports: dict[int, tuple[dict[str, Number], Flag]] = field(default_factory=dict)

    def receive(self, ids: list[int], updates: Iterable[Update]) -> Iterator[tuple[int, Any]]:
        """Record each update and yield (client id, reply); `guard=skip` drops non-finite ones."""
        sim = self.sim
        link = sim.link
        # The default hook has read a reply before the next client overwrites its tensors.
        needs_copy = overrides_hook(sim.method, "aggregate") or sim.guard.mode == "skip"
        unpack_reply = unpack if needs_copy else unpack_read_only
        for client, reply, steps, logs, stored in self._apply_attack(ids, updates):
            self.steps[client] = steps
            self.nbytes[client] = count_message_bytes(reply, sim.like.dtype)
            if link is not None and link.is_compressed:
                # The compressed bytes have a header of their own.
                self.nbytes[client] -= OVERHEAD
                sent = unpack_view(reply, sim.constants)
                update = link.decode(sent, client, self.round_index)
                # `sent[1]` is the reply without its trained parameters.
                reply = link.apply_update(sent[1], self.broadcast, update)
                reply = pack(reply, "the reply", sim.constants)
            self._reports[client] = logs, sim.guard.mode == "off" or _is_reply_finite(sim, reply)
            if sim.guard.mode == "skip":
                self.read_reports()
                if client in self.non_finite_clients:
                    continue
            self.watch.check_message("train", reply)
            self.client_states[client] = stored
            yield client, unpack_reply(reply, sim.constants, sim.device)

    def read_reports(self) -> None:
        """Record the logs and the guard's verdicts of the clients so far, after a single wait."""
        unread = dict[tuple[int, str | None], Number]()
        for client, (logs, is_reply_finite) in self._reports.items():
            unread[client, None] = is_reply_finite
            unread.update(((client, name), value) for name, value in logs.items())
        numbers = read_numbers(unread)
        mode = self.sim.guard.mode
        for client, (names, _) in self._reports.items():
            logs = {name: numbers[client, name] for name in names}
            self._extract_diagnostics(client, logs)
            # If a client does not send its model, only its logged loss can reveal divergence.
            is_bad = not numbers[client, None] or isnan(logs.get(LOCAL_LOSS, 0.0))
            if is_bad and mode != "off":
                self.non_finite_clients.append(client)
            if not (is_bad and mode == "skip"):
                self.logs[client] = logs
        self._reports.clear()

    def _extract_diagnostics(self, client: int, logs: dict[str, float]) -> None:
        """Move the internal entries of a client's logs into the inbox, leaving only its metrics."""
        if MEAN_LR in logs:
            self.mean_lrs[client] = logs.pop(MEAN_LR)
        self.missing_examples += logs.pop(MISSING_EXAMPLES, 0)
        self.taken_batches[client] = int(logs.pop(TAKEN_BATCHES, 0))
        if logs.get(UPDATED_STATISTICS) == 0:
            del logs[UPDATED_STATISTICS]
        self.shared_diagnostics &= logs.keys()
        for name in DIAGNOSTICS & logs.keys():
            self.diagnostics[name] = max(self.diagnostics.get(name, 0.0), logs.pop(name))

    def _apply_attack(self, ids: list[int], updates: Iterable[Update]) -> Iterable[Update]:
        """Replace the Byzantine clients' replies by those that a model poisoning attack forges.

        An active attack needs all updates at once. Otherwise `updates` is returned unread.
        """
        sim = self.sim
        link = sim.link
        round_index = self.round_index
        cohort = np.array(ids)
        attack = cast(UpdateAttack, sim.protocol.attack)
        if link is None or not is_model_poisoning_attack(attack):
            return updates
        is_byzantine = compute_forger_mask(attack, cohort, round_index)
        if not is_byzantine.any():
            return updates

        # Show the attack every client's update as a flat vector.
        received = [*map(_copy_reply, updates)]
        replies = [unpack_view(one.reply, sim.constants) for one in received]
        if link.is_compressed:
            pairs = zip(ids, replies, strict=True)
            vectors = torch.stack([link.decode(one, client, round_index) for client, one in pairs])
        else:
            vectors = torch.stack([link.compute_update(one, self.broadcast) for one in replies])
        weights = sim.weights[cohort]
        byzantine_mask = torch.from_numpy(is_byzantine).to(vectors.device)
        overheard = Overheard(
            honest=vectors[~byzantine_mask],
            own=vectors[byzantine_mask],
            honest_ids=cohort[~is_byzantine],
            ids=cohort[is_byzantine],
            weight=float(weights[is_byzantine].sum() / weights.sum()),
            round_index=round_index,
            seed=sim.seed,
        )
        forged, next_state = attack.forge(self.attack_state or attack.init(link.start), overheard)
        if forged is overheard.own:
            return received
        self.attack_state = next_state

        # Turn the forged vectors back into replies.
        byzantine_rows = np.flatnonzero(is_byzantine)
        for row, vector in zip(byzantine_rows, forged.expand_as(overheard.own), strict=True):
            if link.is_compressed:
                compressor_state = link.uplink.init(link.start)
                other_entries = replies[row][1]
                reply, _ = link.encode(
                    other_entries, vector, compressor_state, ids[row], round_index
                )
            else:
                reply = link.apply_update(replies[row], self.broadcast, vector)
            received[row] = received[row]._replace(reply=pack(reply, "the reply", sim.constants))
        return received


def _copy_reply(update: Update) -> Update:
    """Return the update with copied reply tensors, which the next client cannot overwrite."""
    tensors = tuple(map(copy_tensor, update.reply.tensors))
    return update._replace(reply=update.reply._replace(tensors=tensors))


def _is_reply_finite(sim: MethodSimulation, reply: Packed) -> Flag:
    """Return whether a client's reply has only finite values.

    As in the built-in FedAvg, a reply also fails if the squared norm of its parameters overflows.
    """
    entries = unpack_view(reply, sim.constants) if sim.reply_parameter_names else None
    parameters = map(entries.get, sim.reply_parameter_names) if isinstance(entries, dict) else ()
    trained = {id(one): one for one in parameters if is_dense(one) and one.is_floating_point()}
    vectors = (widen_to_float32(one).flatten() for one in trained.values())
    squared_norm = sum(vector.dot(vector) for vector in vectors)
    others = (one for one in reply.tensors if id(one) not in trained)
    return is_finite(reply._replace(tensors=(torch.as_tensor(squared_norm), *others)))


class ObjectiveColumnResolver:
    """Resolves the name clash when a user's method logs a metric called `train_objective`.

    That column normally holds the evaluated training loss plus the L2 penalty. Once a hook logs the
    name, the logged values take its place.
    """

    def __init__(self) -> None:
        self._is_logged = False
        self._is_measured = False

    def observe_logs(self, logged: Columns, round_number: int) -> None:
        """Record whether the hooks logged `train_objective`; warn if earlier rounds measured it."""
        if self._is_logged or TRAIN_OBJECTIVE not in logged:
            return
        self._is_logged = True
        if self._is_measured:
            log.warning(
                "the column train_objective holds the method's logged values from round %d on, and"
                " train_loss plus the L2 term in earlier rounds; log another name",
                round_number,
            )

    def filter_scores(self, measured: Columns) -> Columns:
        """Return the columns of an evaluation, without the objective if the hooks log it."""
        if self._is_logged:
            return {name: value for name, value in measured.items() if name != TRAIN_OBJECTIVE}
        self._is_measured |= measured.get(TRAIN_OBJECTIVE) is not None
        return measured
