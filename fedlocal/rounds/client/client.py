"""A client's initial state and its round. Its messages, work and states are in `run_state.py`.

The round is written for a single client; the vmapped runtime batches it over many. Each step is
taken in `local_step.py`.

If every round resets the optimizer's state to zero, training need not store that state. A
simulation stores it for its result, unless it is large. Large simulations and Flower nodes have ()
in its place. A state keeps its form from round to round.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.objective.gradients import NO_PARTS, Batch, Gradients, LocalParts
from fedlocal.objective.loss_context import ClientContext
from fedlocal.objective.precision import widen_to_float32
from fedlocal.rounds.client.local_step import LocalStep, compute_full_gradient, compute_full_loss
from fedlocal.rounds.client.monitors import MutationMonitor
from fedlocal.rounds.run_state import (
    Broadcast,
    ClientState,
    CompanionState,
    LocalState,
    MeanGradient,
    PaddedWork,
    PersonalState,
    RoundStart,
    SentModel,
    Upload,
)
from fedlocal.slots import Companion, Correction, InnerOptimiser, Mixing, Strategy
from fedlocal.slots.compress.shifted import bind_uplink_control
from fedlocal.slots.correction.chain import compute_effective_correction_lrs
from fedlocal.slots.inner.base import Buffered
from fedlocal.slots.mixing.base import KeepsLocalModel, LocalRound, RunsOnClients
from fedlocal.vectors.running_sums import is_too_large_to_stack
from fedlocal.vectors.trees import (
    ParamSpec,
    Tree,
    expand,
    is_absent,
    is_present,
    leaves,
    take,
    tree_map,
)


class EarlyMessage(NamedTuple):
    """An upload that is encoded before the local steps, so that it can be sent during them.

    During its round it replaces `ClientState.uplink`, so that the client does not encode again.

    Attributes:
        message: The compressed update.
        uplink: State of the uplink compressor after it has encoded the message.
    """

    message: Tree
    uplink: Tree


@dataclass(frozen=True, eq=False)
class Client:
    """The client side of a round: receive the model, take local steps, and encode the upload.

    The methods take and return the state of a single client; a runtime may vmap them over many.

    Attributes:
        strategy: Strategy, bound to the model's layers.
        gradients: Gradient functions of the objective.
        personal: Layout of the personal parameters; None if the model has none.
        personal_steps: First steps of a round, which train the personal parameters only; the later
            steps train the shared parameters only. 0 trains both in every step.
        watch: Detects user-defined components that modify their own attributes, which is unsafe
            under tracing and vmap; None if the strategy needs no such check.
    """

    strategy: Strategy
    gradients: Gradients
    personal: ParamSpec | None = None
    personal_steps: int = 0
    watch: MutationMonitor | None = None

    @property
    def has_mutable_component(self) -> bool:
        """True if a component has modified itself, so that clients must train one at a time."""
        return self.watch is not None and bool(self.watch.reason)

    def round(
        self, state: ClientState, broadcast: Broadcast, work: PaddedWork
    ) -> tuple[ClientState, Upload]:
        """Take H local steps from the broadcast; return the client's next state and its upload."""
        at_start, local = self.begin(state, broadcast, work)
        for h in range(len(work.rates)):
            local = self.step(
                local, at_start, get_step_batch(work, h), broadcast.correction, work.rates[h]
            )
        return self.end(state, at_start, local, broadcast.correction, work)

    def begin(
        self, state: ClientState, broadcast: Broadcast, work: PaddedWork
    ) -> tuple[RoundStart, LocalState]:
        """Receive the broadcast; return the constants and initial variables of the local steps."""
        strategy = self.strategy
        if self._resets_optimizer and _lacks_optimizer_state(state):
            state = _add_optimizer_state(state, strategy.inner, broadcast.model)
        received, public_copy = strategy.mixing.begin(state.mixing, broadcast.model)
        personal = self._begin_personal(state.personal, broadcast, received)
        context: Tree = ()
        if self.gradients.in_context:
            context = ClientContext(received, state.previous, personal.parts, work.label_counts)
        companion, start = self._begin_companion(state.companion, received, personal, work, context)
        gradient: Tree = ()
        loss: Tree = ()
        if strategy.correction.reads_all_data:
            gradient = compute_full_gradient(
                self.gradients, start, personal.parts, work.full_batch, context
            )
        if strategy.mixing.reads_losses:
            loss = compute_full_loss(
                self.gradients, start, personal.parts, work.full_batch, context
            )
        correction = strategy.correction.begin(
            state.correction, start, broadcast.correction, gradient
        )
        zero = widen_to_float32(start.new_zeros(()))
        optimizer_state = strategy.inner.begin(state.inner, broadcast.inner)

        # The correction's state either changes with every step or is constant in the round.
        changes_in_steps = self.strategy.correction.updates_state
        at_start = RoundStart(
            start=start,
            public_copy=public_copy,
            correction=() if changes_in_steps else correction,
            loss=loss,
            known=context,
        )
        sent = MeanGradient(zero.new_zeros(start.shape), zero) if self._sends_gradients else ()
        if self.strategy.delay:
            shared_steps = _count_local_steps(work, start) - self.personal_steps
            sent = SentModel(start, shared_steps - self.strategy.delay)
        local = LocalState(
            x=start,
            inner=optimizer_state,
            loss_sum=zero,
            step_sum=zero,
            personal=personal,
            correction=correction if changes_in_steps else (),
            companion=companion,
            sent=sent,
        )
        return at_start, local

    def step(
        self, local: LocalState, at_start: RoundStart, batch: Batch, control: Tree, lr: Tensor
    ) -> LocalState:
        """Take one local step at learning rate `lr` []; `control` is the correction's message."""
        return self._local_step.take(local, at_start, batch, control, lr)

    def end(
        self,
        state: ClientState,
        at_start: RoundStart,
        local: LocalState,
        control: Tree,
        work: PaddedWork,
    ) -> tuple[ClientState, Upload]:
        """Encode the update; return the client's state for the next round and its upload."""
        strategy = self.strategy
        noise = work.noise
        start = at_start.start
        public_copy = at_start.public_copy
        mixing_state = state.mixing
        steps = _count_local_steps(work, start)
        targets = local.sent.targets.to(start) if self._sends_gradients else ()
        lr_sum = local.step_sum.to(start.dtype)
        shared_steps = steps - self.personal_steps
        progress = shared_steps, lr_sum
        loss = local.loss_sum / steps

        if isinstance(state.uplink, EarlyMessage):
            message, uplink = state.uplink
        elif isinstance(strategy.mixing, RunsOnClients):
            mean_lr = lr_sum / shared_steps
            local_round = LocalRound(start, local.x, mean_lr, incoming=public_copy, control=control)
            values, mixing_state = strategy.mixing.compute_message(mixing_state, local_round)
            message, uplink = _encode_update(
                strategy, values, state.uplink, progress, control, noise
            )
            # The message need not show that the model has diverged.
            loss = torch.where(local.x.isfinite().all(), loss, torch.nan)
        else:
            update = self._compute_update(at_start, local)
            message, uplink = _encode_update(
                strategy, update, state.uplink, progress, control, noise
            )

        if self._reads_public_copy:
            public_copy = public_copy + strategy.uplink.decode(message, noise, start.shape[0])
        correction = local.correction if strategy.correction.updates_state else at_start.correction
        correction, correction_report = strategy.correction.end(
            correction, start, public_copy, self._sum_effective_lrs(work), control
        )
        if isinstance(strategy.mixing, KeepsLocalModel):
            mixing_state = strategy.mixing.remember(
                local.x, at_start.public_copy, strategy.uplink, noise
            )
        else:
            mixing_state = strategy.mixing.end(mixing_state, local.x, public_copy)

        # Buffers are uploaded only if the server averages them.
        keeps_buffers = is_present(state.personal.buffers)
        upload = Upload(
            message=message,
            inner=strategy.inner.report(local.inner),
            correction=correction_report,
            loss=loss,
            buffers=() if keeps_buffers else local.personal.buffers,
            start_loss=at_start.loss,
            targets=targets,
        )
        companion = local.companion
        if strategy.companion is not None:
            companion = companion._replace(state=strategy.companion.end(companion.state, local.x))
        next_state = ClientState(
            inner=local.inner,
            correction=correction,
            uplink=uplink,
            mixing=mixing_state,
            personal=local.personal if keeps_buffers else local.personal._replace(buffers=()),
            companion=companion,
            previous=() if is_absent(state.previous) else local.x,
        )
        if self._resets_optimizer and _lacks_optimizer_state(state):
            next_state = drop_optimizer_state(next_state)
        return next_state, upload

    def keeps_model(self, state: ClientState) -> bool:
        """Return whether the client derives its model from its state and the broadcast."""
        return is_present(state.mixing)

    def parts(self, state: ClientState, broadcast: Broadcast) -> LocalParts:
        """Return the personal parameters and buffers of the client at the start of a round."""
        parts = state.personal.parts
        return parts if is_absent(broadcast.buffers) else parts._replace(buffers=broadcast.buffers)

    @cached_property
    def _local_step(self) -> LocalStep:
        return LocalStep(self.strategy, self.gradients, self.personal)

    @cached_property
    def _sends_gradients(self) -> bool:
        return self.strategy.sends_gradients

    @cached_property
    def _reads_public_copy(self) -> bool:
        """True if a hook reads the public copy: the client's model as its receivers know it.

        Only then does `end` update the copy, which takes the memory of a model.
        """
        hooks = self.strategy.correction.end, self.strategy.mixing.end
        return [getattr(hook, "__func__", None) for hook in hooks] != [Correction.end, Mixing.end]

    @cached_property
    def _resets_optimizer(self) -> bool:
        return resets_optimizer_each_round(self.strategy)

    def _begin_companion(
        self,
        companion_state: Tree,
        received: Tensor,
        personal: PersonalState,
        work: PaddedWork,
        context: Tree,
    ) -> tuple[Tree, Tensor]:
        """Return the personalized model's state and the initial shared parameters, [P]."""
        companion = self.strategy.companion
        if companion is None:
            return (), received

        def gradient(point: Tensor) -> Tensor:
            return compute_full_gradient(
                self.gradients, point, personal.parts, work.full_batch, context
            )

        full_gradient = gradient if companion.reads_all_data else None
        state = companion.begin(companion_state.state, received, full_gradient)
        return companion_state._replace(state=state), companion.start(state, received)

    def _begin_personal(
        self, personal: PersonalState, broadcast: Broadcast, start: Tensor
    ) -> PersonalState:
        """Return the client's personal state at the start of a round."""
        inner = self.strategy.inner
        # Averaged optimizer state has no counterpart for personal parameters.
        if self.personal is not None and is_absent(inner.control(start)):
            personal = personal._replace(inner=inner.begin(personal.inner, ()))
        if is_absent(broadcast.buffers):
            return personal
        return personal._replace(buffers=broadcast.buffers)

    def _compute_update(self, at_start: RoundStart, local: LocalState) -> Tensor:
        """Return the vector [P] that the upload encodes."""
        if self._sends_gradients:
            # Not as a difference of models, in which small gradients would be rounded away.
            return -local.sent.gradient.to(at_start.start)
        sent_model = local.sent.x if self.strategy.delay else local.x
        mixing = self.strategy.mixing
        return mixing.transmitted_model(at_start.start, sent_model) - at_start.public_copy

    def _sum_effective_lrs(self, work: PaddedWork) -> Tensor:
        """Sum the shared parameters' effective learning rates in step order, []."""
        strategy = self.strategy
        shared_steps = slice(self.personal_steps, None)
        lrs = compute_effective_correction_lrs(
            strategy.inner, strategy.correction, work.rates[shared_steps]
        )
        active = take(work.batches.active, shared_steps)
        applied_lrs = lrs if is_absent(active) else torch.where(active, lrs, 0.0)
        return torch.cumsum(applied_lrs, 0)[-1]


def encode_start_model(
    strategy: Strategy,
    state: ClientState,
    broadcast: Broadcast,
    progress: tuple[Tensor, Tensor],
    noise: Tensor,
) -> EarlyMessage:
    """Encode the model from which a client starts a round, so that it is sent during training.

    The aggregation rule must not need the trained model (`SendsStartModel`). `progress` holds the
    number of the round's local steps and the sum of their learning rates, and `noise` the uniform
    random numbers for stochastic compression.
    """
    start, public_copy = strategy.mixing.begin(state.mixing, broadcast.model)
    update = strategy.mixing.transmitted_model(start, start) - public_copy
    message, uplink = _encode_update(
        strategy, update, state.uplink, progress, broadcast.correction, noise
    )
    return EarlyMessage(message, uplink)


def _encode_update(
    strategy: Strategy,
    update: Tensor,
    compressor_state: Tree,
    steps_and_lr_sum: tuple[Tensor, Tensor],
    correction_broadcast: Tree,
    compression_noise: Tensor,
) -> tuple[Tree, Tree]:
    """Compress a client's update; return the message and the compressor's next state.

    `update` is [P], and `compression_noise` holds uniform random numbers. Some compressors read the
    server's broadcast for the gradient correction, or the round's steps and learning rates.
    """
    compressor_state = strategy.uplink.observe(compressor_state, *steps_and_lr_sum)
    return bind_uplink_control(strategy.uplink, correction_broadcast).encode(
        update, compressor_state, compression_noise
    )


def get_step_batch(work: PaddedWork, h: int) -> Batch:
    """Return the mini-batch of local step h."""
    return take(work.batches, h)._replace(mask=work.mask)


def _count_local_steps(work: PaddedWork, like: Tensor) -> Tensor:
    """Return the client's number of local steps, [], in the dtype of `like`."""
    active = work.batches.active
    return like.new_full((), len(work.rates)) if is_absent(active) else active.sum().to(like.dtype)


def init_client(
    strategy: Strategy,
    x: Tensor,
    parts: LocalParts = NO_PARTS,
    keeps_buffers: bool = False,
    keeps_previous_model: bool = False,
) -> ClientState:
    """Return the initial state of a client.

    Args:
        strategy: Strategy whose components (optimizer, compressor, ...) define the state.
        x: Initial shared parameters, [P].
        parts: Initial personal parameters and buffers.
        keeps_buffers: Whether the model's buffers stay on the client instead of being averaged.
        keeps_previous_model: Whether the loss reads the client's previous model.
    """
    inner = () if strategy.sends_gradients else strategy.inner.init(x)
    correction = strategy.correction.init(x)
    uplink = strategy.uplink.init(x)
    mixing = strategy.mixing.memory(x)
    personal_inner = () if is_absent(parts.personal) else strategy.inner.init(parts.personal)
    personal = PersonalState(parts.personal, personal_inner, parts.buffers if keeps_buffers else ())
    companion: Tree = ()
    if strategy.companion is not None:
        # A personalized model keeps its own buffers only if it takes local steps.
        takes_steps = type(strategy.companion).step is not Companion.step
        companion = CompanionState(strategy.companion.init(x), parts.buffers if takes_steps else ())
    previous = x if keeps_previous_model else ()
    return ClientState(inner, correction, uplink, mixing, personal, companion, previous)


def resets_optimizer_each_round(strategy: Strategy) -> bool:
    """Return whether every round resets the optimizer state, so that it need not be stored."""
    inner = strategy.inner
    if not isinstance(inner, Buffered) or inner.buffers != "reset" or strategy.sends_gradients:
        return False
    return type(inner).begin is Buffered.begin and type(inner).output is InnerOptimiser.output


def drop_optimizer_state(state: ClientState) -> ClientState:
    """Drop the optimizer state of a client's shared and personal parameters."""
    return state._replace(inner=(), personal=state.personal._replace(inner=()))


def _lacks_optimizer_state(state: ClientState) -> bool:
    """Return whether a client stores no optimizer state for its shared or personal parameters."""
    return is_absent(state.inner) and is_absent(state.personal.inner)


def _add_optimizer_state(state: ClientState, optimizer: InnerOptimiser, x: Tensor) -> ClientState:
    """Return a client's state with new optimizer state for `x` [P] and any personal parameters."""
    personal = state.personal
    if not is_absent(personal.params):
        personal = personal._replace(inner=optimizer.init(personal.params))
    return state._replace(inner=optimizer.init(x), personal=personal)


def add_optimizer_state_if_small(
    state: ClientState, strategy: Strategy, x: Tensor, num_clients: int
) -> ClientState:
    """Add optimizer state to a client's initial state, if storing it for all clients is cheap.

    This concerns strategies that reset the optimizer in every round: they store its state only to
    show it in the run's result. With other strategies `state` is returned unchanged. `x` holds the
    initial shared parameters, [P].
    """
    size = len(x) + sum(tensor.numel() for tensor in leaves(state.personal.params))
    if not resets_optimizer_each_round(strategy) or is_too_large_to_stack(num_clients, size):
        return state
    return _add_optimizer_state(state, strategy.inner, x)


def zero_fill_optimizer_states(
    states: ClientState, strategy: Strategy, x: Tensor, num_clients: int
) -> ClientState:
    """Return the stacked states of `num_clients` clients, with zeros for omitted optimizer state.

    A run may omit the state of an optimizer that every round resets. The zeros are views of a
    single row, and the shared parameters `x` [P] give their shape and dtype.
    """
    if not (resets_optimizer_each_round(strategy) and _lacks_optimizer_state(states)):
        return states
    sample = _add_optimizer_state(take(states, 0), strategy.inner, x)
    shared, personal = expand(
        tree_map(torch.zeros_like, (sample.inner, sample.personal.inner)), num_clients
    )
    return states._replace(inner=shared, personal=states.personal._replace(inner=personal))
