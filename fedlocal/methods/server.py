"""Set up the server of a `fedlocal.Method`, and run its `broadcast` and `aggregate`."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, cast

import torch
from torch import nn

from fedlocal.methods.errors import MethodError
from fedlocal.methods.hooks import ContextSnapshot, HookCall
from fedlocal.methods.logs import RoundMetricLog
from fedlocal.methods.messages import Outbox
from fedlocal.methods.method import overrides_hook
from fedlocal.methods.model_watch import GlobalModelWatch
from fedlocal.methods.packing import Packed, are_equal, can_pack, pack
from fedlocal.methods.participants import Server
from fedlocal.methods.protocol_use import UnusedSettingsWatch
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.methods.state.module_values import (
    ModuleStateRestorer,
    enter_train_mode,
    has_default_state_handling,
    list_layers_kept_in_eval_mode,
)
from fedlocal.methods.state.store import StateStore
from fedlocal.rounds.evaluations.client_columns import Columns
from fedlocal.rounds.evaluations.columns import TRAIN_OBJECTIVE
from fedlocal.utils.run_warnings import get_logger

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
            self.model = _validate_and_place_model(server.model, sim)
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
        return self._logs.compute_means()

    def broadcast(self, number: int, selected: list[int]) -> dict[int, Packed]:
        """Run the `broadcast` hook, and return the packed message for each selected client."""
        sim = self._sim
        server = self._create_server_view(number, selected)
        outbox = Outbox()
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
        replies = Replies(
            pairs, len(ids), sim.device, partial(sim.hooks.check_method_unchanged, call)
        )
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
        try:
            return self._outer.run(self._read_next_reply)
        except BaseException as error:
            self._error = error
            raise

    def _read_next_reply(self) -> tuple[int, Any] | None:
        """Check that the method is unmodified, and return the next pair; None after the last."""
        # A change that `aggregate` has made must not be blamed on `train`.
        self._check()
        return next(self._pairs, None)


def _validate_and_place_model(model: Any, sim: MethodSimulation) -> nn.Module | None:
    """Validate `server.model` after `setup_server`, and return it on the run's device."""
    if isinstance(model, nn.Module):
        return model.to(sim.device)
    if model is None and sim.keeps_models:
        return None
    raise MethodError(f"server.model must be a torch.nn.Module, got {type(model).__name__}")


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
