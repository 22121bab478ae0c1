"""Set up, train and evaluate the clients of a `fedlocal.Method` that are in this process."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from torch import nn

from fedlocal.data.clients.sequences import BatchSequences
from fedlocal.methods.batches import BatchCursor, BatchDrawer, reject_custom_loader
from fedlocal.methods.evaluation import evaluate_client_model
from fedlocal.methods.hooks import HookCall
from fedlocal.methods.method import overrides_hook
from fedlocal.methods.model_watch import ClientModelWatch, LostModelStateWatch
from fedlocal.methods.optimizers import ClientOptimizer, RoundSteps, StepSchedule, apply_lr_schedule
from fedlocal.methods.packing import (
    Packed,
    pack,
    read_numbers,
    unpack,
    unpack_read_only,
    unpack_view,
)
from fedlocal.methods.participants import Client, get_logged_metrics
from fedlocal.methods.protocol import TAKEN_BATCHES, UNCOUNTED_STEPS
from fedlocal.methods.protocol_use import TrainHookMisuseWatch
from fedlocal.methods.simulation import (
    MethodPopulation,
    MethodSimulation,
    MethodState,
    SetScores,
    Update,
)
from fedlocal.methods.state.module_values import (
    WorkingModel,
    enter_train_mode,
    list_layers_kept_in_eval_mode,
    list_tensors,
)
from fedlocal.methods.state.store import StateStore, read_batch_positions, read_internal_state

# The stored state of each client; None for one that is as `setup_client` left it.
StoredClients = tuple[Packed | None, ...]


@dataclass
class _ClientSetup:
    """The objects that one client's `setup_client` created, which are reused in every round.

    Attributes:
        model: The model that the client trains.
        working_model: Resets the model instance that all clients train in turn; None if the client
            keeps a personal model.
        eval_layers: The layers that setup put in eval mode.
        store: Saves and loads the client's state.
        initial_state: The state right after setup; None once a later state has been loaded.
        optimizers: The optimizers that setup got from `client.optimizer()`.
        drawer: The source of the batches, loaders and datasets that setup took, if any.
    """

    model: nn.Module
    working_model: WorkingModel | None
    eval_layers: list[nn.Module]
    store: StateStore
    initial_state: Packed | None
    optimizers: Sequence[ClientOptimizer] = ()
    drawer: BatchDrawer | None = None

    def load(
        self, stored: Packed | None, copies_parameters: bool = True
    ) -> tuple[nn.Module, dict[Any, Any]]:
        """Load a stored state, or the initial one if None; return the model and `client.state`.

        Without `copies_parameters`, the caller must overwrite all parameters of the working model.
        """
        if self.working_model is not None:
            self.working_model.reset(copies_parameters)
        if stored is not None:
            self.initial_state = None
        values = stored or self.initial_state
        assert values is not None
        return self.model, self.store.load(values)


class ClientRunner:
    """Runs the client hooks of a `fedlocal.Method` for the clients in this process.

    The hooks are `setup_client`, `train` and `evaluate`. Modules and optimizers are reused between
    rounds, but the caller keeps each client's serialized state, and passes it back as `stored`
    (None for the initial state). `is_local` is True if the server runs in the same process.
    """

    def __init__(self, sim: MethodSimulation, is_local: bool = False) -> None:
        self._is_local = is_local
        self._sim = sim
        self._reset_watch = LostModelStateWatch(sim)
        self._training_watch = TrainHookMisuseWatch(sim)
        self._setups: dict[int, _ClientSetup] = {}
        self._sequences = BatchSequences(
            sim.clients, sim.data.batch_size, sim.batch_order, sim.seed
        )
        self._cursors: dict[int, BatchCursor] = {}

    def train(
        self,
        client_id: int,
        steps: RoundSteps,
        message: Packed,
        stored: Packed | None,
        position: int,
    ) -> Update:
        """Run one client's `train` hook, and return its reply, logs and next state.

        Args:
            client_id: The client.
            steps: The round's place in the learning rate schedule.
            message: The server's broadcast to this client.
            stored: The client's state after its last round, or None.
            position: The index of the client's next batch; ignored with `batch_order=round`.
        """
        sim = self._sim
        call = HookCall("train", steps.round_index + 1, client_id)
        with sim.hooks.locate_errors(call):
            # Restore the client's model and state.
            setup = self._get_or_create_setup(client_id, stored)
            # The default hooks overwrite all parameters, and use the message for nothing else.
            is_default = not overrides_hook(sim.method, "broadcast", "train")
            only_loads_message = (
                is_default and setup.working_model is not None and setup.working_model.is_plain
            )
            model, state = setup.load(stored, copies_parameters=not only_loads_message)
            watch = ClientModelWatch(sim, model)
            unpack_message = unpack_read_only if only_loads_message else unpack
            if stored is not None:
                setup.store.check_resumable(stored)
                self._reset_watch.restore_notes(client_id, stored)

            # Run the hook under observation.
            enter_train_mode(model, setup.eval_layers)
            drawer = self._create_drawer(client_id, steps.round_index, position)
            schedule = StepSchedule(sim.protocol, sim.method.lr, steps, drawer)
            added_names = setup.working_model.added_attributes if setup.working_model else ()
            client = self._create_client_view(call, model, state, schedule)
            with (
                self._reset_watch.observe(model, call, added_names) as drawer.on_batch,
                self._training_watch.observe(schedule),
                drawer.take_over_loaders(setup.drawer),
                schedule.activate(),
            ):
                for optimizer in setup.optimizers:
                    apply_lr_schedule(optimizer)
                reply = sim.hooks.run(
                    call, client, unpack_message(message, sim.constants, sim.device)
                )

            # Prepare the reply and the logs for the server.
            reply, residual = self._compress_reply(client_id, reply, message, stored, schedule)
            reply = pack(reply, "the reply", sim.constants)
            logs = get_logged_metrics(client).compute_means() | watch.report() | schedule.report()
            logs |= self._training_watch.report(
                schedule, model, message, has_state=stored is not None
            )
            logs |= _build_batch_count_log_entry(
                drawer, position, has_uncounted_steps=UNCOUNTED_STEPS in logs
            )
            if not self._is_local:
                logs = read_numbers(logs)

            # Store the client's state for its next round.
            model.zero_grad()
            # A remote node must not have to store a state only for these notes.
            notes = self._reset_watch.get_notes(client_id) if self._is_local else {}
            next_stored = setup.store.save(state, residual, **notes)
        # A state that equals the initial state need not be stored.
        is_initial = not next_stored.tensors and next_stored == setup.initial_state
        return Update(client_id, reply, drawer.steps, logs, None if is_initial else next_stored)

    def score(
        self, client_id: int, number: int, model: Packed | None, stored: Packed | None
    ) -> SetScores:
        """Evaluate the global model on a client, or its personal model if `model` is None."""
        sim = self._sim
        call = HookCall("evaluate", number, client_id)
        with sim.hooks.locate_errors(call):
            if model is None:
                return evaluate_client_model(sim, call, lambda: self.load(client_id, stored)[0])
            return evaluate_client_model(sim, call, lambda: self.load_global_model(model))

    def load(self, client_id: int, stored: Packed | None) -> tuple[nn.Module, dict[Any, Any]]:
        """Return a client's restored model and `client.state`, both valid until the next call."""
        return self._get_or_create_setup(client_id, stored).load(stored)

    def load_global_model(self, model: Packed) -> nn.Module:
        """Return the working model with the values of the global model."""
        values = unpack(model, self._sim.constants, self._sim.device)
        self._working_model.module_values.write(values, "server.model")
        return self._working_model.module

    def _compress_reply(
        self,
        client_id: int,
        reply: Any,
        message: Packed,
        stored: Packed | None,
        schedule: StepSchedule,
    ) -> tuple[Any, Any]:
        """Return the reply to send and the uplink compressor's next state (None without one)."""
        sim = self._sim
        link = sim.link
        if link is None:
            return reply, None
        # This also validates the uncompressed replies that an attack reads.
        update = link.compute_update(reply, unpack_view(message, sim.constants))
        if not link.is_compressed:
            return reply, None
        state = read_internal_state(stored, sim.device)
        count = schedule.num_steps
        if state is None:
            state = link.uplink.init(link.start)
        num_steps, lr_sum = update.new_tensor([count, count * schedule.compute_mean_lr()])
        state = link.uplink.observe(state, num_steps, lr_sum)
        return link.encode(
            reply, update, state, client=client_id, round_index=schedule.steps.round_index
        )

    def _get_or_create_setup(self, client_id: int, stored: Packed | None) -> _ClientSetup:
        """Return a client's cached setup; run setup if it or a needed initial state is missing."""
        setup = self._setups.get(client_id)
        if setup is None or (stored is None and setup.initial_state is None):
            setup = self._setups[client_id] = self._set_up_client(client_id)
        return setup

    def _set_up_client(self, client_id: int) -> _ClientSetup:
        """Run `setup_client`, and record the objects that it created and their initial values."""
        sim = self._sim
        if not sim.keeps_models and not overrides_hook(sim.method, "setup_client"):
            # Without a hook, there is no change to look for.
            working = self._working_model
            model = working.reset()
            store = StateStore(sim, "client", {}, working)
            return _ClientSetup(
                model, working, eval_layers=[], store=store, initial_state=store.save({})
            )
        call = HookCall("setup_client", 0, client_id)
        with sim.hooks.locate_errors(call):
            model = sim.create_model(client_id) if sim.keeps_models else self._working_model.reset()
            drawer = self._create_drawer(client_id, round_index=0, position=0)
            state = dict[Any, Any]()
            steps = RoundSteps(round_index=0, first_step=0, max_steps=1)
            schedule = StepSchedule(sim.protocol, sim.method.lr, steps, drawer)
            with self._training_watch.observe(schedule), schedule.activate():
                sim.hooks.run(call, self._create_client_view(call, model.train(), state, schedule))
            working = None if sim.keeps_models else self._working_model.record_setup()
            store = StateStore(sim, "client", state, working or model)
            return _ClientSetup(
                model=model,
                working_model=working,
                eval_layers=list_layers_kept_in_eval_mode(model),
                optimizers=[*schedule.records],
                drawer=drawer if drawer.has_given_data else None,
                store=store,
                initial_state=store.save(state),
            )

    def _create_drawer(self, client_id: int, round_index: int, position: int) -> BatchDrawer:
        """Return the batch source for one hook call, starting at `position` in the sequence."""
        sim = self._sim
        cursor = None
        if sim.batch_order != "round":
            # An iterator that a hook has kept from an earlier round moves the same cursor.
            unused = BatchCursor(self._sequences, sim.accepts_own_loaders)
            cursor = self._cursors.setdefault(client_id, unused)
            cursor.position = position
        return BatchDrawer(sim.data, client_id, round_index, seed=sim.seed, cursor=cursor)

    def _create_client_view(
        self, call: HookCall, model: nn.Module, state: dict[Any, Any], schedule: StepSchedule
    ) -> Client:
        """Return the `Client` object that a hook receives."""
        sim = self._sim
        client_id = call.client or 0
        return Client(
            id=client_id,
            round=call.round,
            model=model,
            loss=sim.client_loss,
            num_examples=int(sim.clients.sizes[client_id]),
            state=state,
            device=sim.device,
            public=sim.public,
            _create_model=sim.new_model,
            _schedule=schedule,
        )

    @cached_property
    def _working_model(self) -> WorkingModel:
        """The model instance that all clients without a personal model train in turn."""
        assert self._sim.model is not None
        module = self._sim.create_model(0)
        module.train()
        return WorkingModel(module, dict(list_tensors(self._sim.model)))


def _build_batch_count_log_entry(
    drawer: BatchDrawer, start_position: int, has_uncounted_steps: bool
) -> dict[str, float]:
    """Return a log entry that tells the server how many batches a client consumed in `train`.

    The result is empty with `batch_order=round`, where no position carries over to the next round.
    `has_uncounted_steps` says that `train` changed weights in steps that `drawer` did not count.

    Raises:
        MethodError: `train` bypassed the client's batch sequence with a custom loader.
    """
    if drawer.cursor is None:
        return {}
    taken = drawer.cursor.position - start_position
    has_custom_loader = drawer.has_read_dataset and (drawer.reported_steps or has_uncounted_steps)
    # This process does not see the reads of a loader's workers.
    is_bypassed = has_custom_loader or (drawer.reported_steps and not taken)
    if is_bypassed and not drawer.cursor.accepts_own_loaders:
        reject_custom_loader(drawer.cursor.sequences.order)
    return {TAKEN_BATCHES: float(taken)}


class LocalClients(MethodPopulation):
    """The simulated clients of a `fedlocal.Method`, which all run in the server's process.

    They train lazily, one at a time, as the server iterates over their replies.
    """

    is_local = True

    def __init__(self) -> None:
        self._runner: ClientRunner | None = None

    def get_runner(self, sim: MethodSimulation) -> ClientRunner:
        """Return the runner of the run's clients."""
        self._runner = self._runner or ClientRunner(sim, is_local=True)
        return self._runner

    def create_state(self, sim: MethodSimulation) -> StoredClients:
        return (None,) * len(sim.clients)

    def train(
        self,
        sim: MethodSimulation,
        state: MethodState,
        messages: Mapping[int, Packed],
        steps: RoundSteps,
    ) -> tuple[list[int], Iterable[Update]]:
        runner = self.get_runner(sim)
        ids = sorted(messages)
        positions = read_batch_positions(sim, state)

        def train_client(client: int) -> Update:
            position = 0 if positions is None else int(positions[client])
            return runner.train(client, steps, messages[client], state.clients[client], position)

        return ids, (train_client(client) for client in ids)

    def commit(self, clients: StoredClients, stored: Mapping[int, Any]) -> StoredClients:
        next_states = [*clients]
        for client, client_state in stored.items():
            next_states[client] = client_state
        return tuple(next_states)

    def score(
        self, sim: MethodSimulation, state: MethodState, ids: Sequence[int], model: Packed | None
    ) -> dict[int, SetScores]:
        runner = self.get_runner(sim)
        return {k: runner.score(k, state.round_index, model, state.clients[k]) for k in ids}
