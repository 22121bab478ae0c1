"""One local step of a client, and the full-batch gradients that some corrections need."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial

import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch, Gradients, LocalParts, StepGradient
from fedlocal.objective.precision import widen_to_float32
from fedlocal.rounds.client.monitors import MutationMonitor
from fedlocal.rounds.run_state import (
    CompanionState,
    LocalState,
    MeanGradient,
    PersonalState,
    RoundStart,
    SentModel,
)
from fedlocal.slots import Companion, InnerOptimiser, Strategy, View
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.correction import Chain
from fedlocal.slots.correction.base import NoCorrection
from fedlocal.slots.correction.chain import apply_post_step_corrections, has_post_step_correction
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.trees import ParamSpec, Tree, is_absent, is_present, select


@dataclass(frozen=True, eq=False)
class LocalStep:
    """One local training step of a client: gradient, drift correction and optimizer update.

    Attributes:
        strategy: The run's strategy, bound to the model's layers.
        gradients: Functions that compute the gradient and the loss of a mini-batch.
        personal_spec: Layout of the parameters that stay on the client; None if there are none.
    """

    strategy: Strategy
    gradients: Gradients
    personal_spec: ParamSpec | None

    def take(
        self, local: LocalState, at_start: RoundStart, batch: Batch, control: Tree, lr: Tensor
    ) -> LocalState:
        """Take one step on `batch`; `control` is the server's broadcast for the correction."""
        whole_batch = batch if is_absent(at_start.known) else batch._replace(known=at_start.known)
        batch = whole_batch.take_half(0) if self._draws_pairs else whole_batch
        grad = self.gradients.step(local.x, local.personal.parts, batch)
        before = local
        if is_present(grad.point):
            shared_params, personal_params = grad.point
            local = local._replace(
                x=shared_params, personal=local.personal._replace(params=personal_params)
            )

        direction = grad.shared
        correction = local.correction
        companion = local.companion
        if not self._uses_raw_gradient:
            view = self._build_view(local, at_start, whole_batch, control, lr)
            companion, direction = self._step_companion(direction, local, view, batch)
            if self._replaces_gradient:
                view = view._replace(gradient=_reject_extra_gradient)
            direction, correction = self._correct_gradient(direction, local, at_start, view)

        x, optimizer_state, sent, loss = self._step_shared(local, grad, direction, batch, lr)
        if self._has_post_step_shift:
            state = correction if self.strategy.correction.updates_state else at_start.correction
            x = apply_post_step_corrections(self.strategy.correction, x, state, control, lr)
        if self.strategy.delay:
            # The model to upload follows the steps until the upload, and then stays fixed.
            sent = SentModel(torch.where(local.sent.left > 0, x, local.sent.x), local.sent.left - 1)
        personal = self._step_personal(local.personal, grad, lr)
        after = LocalState(
            x=x,
            inner=optimizer_state,
            loss_sum=local.loss_sum + loss,
            step_sum=local.step_sum + lr,
            personal=personal,
            correction=correction,
            companion=companion,
            sent=sent,
        )
        if is_present(batch.shared):
            after = _keep_shared_or_personal_update(batch.shared, local, after)
        # The state of a client that has finished its steps stays the same.
        return after if is_absent(batch.active) else select(batch.active, after, before)

    def _step_shared(
        self, local: LocalState, grad: StepGradient, direction: Tensor, batch: Batch, lr: Tensor
    ) -> tuple[Tensor, Tree, Tree, Tensor]:
        """Step the shared parameters along `direction`, or accumulate the gradient to be sent.

        Returns:
            The shared parameters, the optimizer's state, the next `LocalState.sent`, and the loss.
        """
        x = local.x
        optimizer_state = local.inner
        sent = local.sent
        loss = grad.loss
        if self._sends_gradients:
            targets = self.gradients.targets(batch).to(sent.targets.dtype)
            # The mean over no targets is NaN in torch's losses.
            sent = _update_mean_gradient(sent, direction, targets)
            loss = torch.where(targets > 0, loss, 0.0)
        else:
            x, optimizer_state = self.strategy.inner.step(x, direction, optimizer_state, lr)
        if self._sums_features:
            # Sums of features, which neither the learning rate nor a correction may scale.
            x = local.x - grad.shared
        return x, optimizer_state, sent, loss

    def _step_personal(
        self, before: PersonalState, grad: StepGradient, lr: Tensor
    ) -> PersonalState:
        """Step the personal parameters, without a correction, and store the updated buffers."""
        if self.personal_spec is None:
            return before if is_absent(grad.buffers) else before._replace(buffers=grad.buffers)
        optimizer: InnerOptimiser = self.strategy.inner.bind(self.personal_spec)
        direction = self.strategy.correction.personal_direction(grad.personal, before.params)
        params, optimizer_state = optimizer.step(before.params, direction, before.inner, lr)
        return PersonalState(params, optimizer_state, grad.buffers)

    def _correct_gradient(
        self, grad: Tensor, local: LocalState, at_start: RoundStart, view: View
    ) -> tuple[Tensor, Tree]:
        """Return the corrected gradient and the correction's next state; () if that is constant."""
        correction = self.strategy.correction
        updates_state = correction.updates_state
        state = local.correction if updates_state else at_start.correction
        corrected = correction.correct(grad, local.x, state, view)
        if corrected is None:
            raise ValueError(
                f"{type(correction).__name__}.correct returned None; return the corrected gradient"
            )
        if isinstance(corrected, tuple) != updates_state:
            returned = "a direction alone" if updates_state else "a direction and a state"
            raise ValueError(
                f"{type(correction).__name__}.correct returned {returned}, and its updates_state is"
                f" {updates_state}; change one of the two"
            )
        return corrected if isinstance(corrected, tuple) else (corrected, ())

    def _build_view(
        self, local: LocalState, at_start: RoundStart, whole_batch: Batch, control: Tree, lr: Tensor
    ) -> View:
        """Return what the correction and the personalization component may read in a step."""
        batch = whole_batch.take_half(0) if self._draws_pairs else whole_batch

        def gradient(point: Tensor, batch: Batch = batch) -> Tensor:
            # The same augmentation and dropout masks at every point.
            return self.gradients.step(point, local.personal.parts, batch).shared

        view = View(
            start=at_start.start,
            control=control,
            gradient=gradient,
            lr=lr,
            weight_decay=self.strategy.inner.decay_of_loss,
        )
        if not self._draws_pairs:
            return view
        return view._replace(second_gradient=partial(gradient, batch=whole_batch.take_half(1)))

    def _step_companion(
        self, grad: Tensor, local: LocalState, view: View, batch: Batch
    ) -> tuple[Tree, Tensor]:
        """Return the personalized model's next state, and the shared model's gradient, [P]."""
        companion = self.strategy.companion
        before = local.companion
        if companion is None:
            return (), grad
        buffer_history = [before.buffers]

        def gradient(point: Tensor) -> Tensor:
            # The buffers come from the last model that the personalization component evaluates.
            parts = local.personal.parts._replace(buffers=before.buffers)
            step = self.gradients.step(point, parts, batch)
            buffer_history.append(step.buffers)
            return step.shared

        companion_view = view if is_absent(before.buffers) else view._replace(gradient=gradient)
        state = companion.step(grad, local.x, before.state, companion_view)
        shared = companion.shared_gradient(grad, local.x, state, view)
        return CompanionState(state, buffer_history[-1]), shared

    @cached_property
    def _replaces_gradient(self) -> bool:
        """True if personalization replaces the gradient of the shared model."""
        companion = self.strategy.companion
        if companion is None:
            return False
        return type(companion).shared_gradient is not Companion.shared_gradient

    @cached_property
    def _draws_pairs(self) -> bool:
        """True if each step draws two mini-batches."""
        return self.strategy.draws_pairs

    @cached_property
    def _sends_gradients(self) -> bool:
        return self.strategy.sends_gradients

    @cached_property
    def _has_post_step_shift(self) -> bool:
        """True if the correction shifts the model after the optimizer's step."""
        return has_post_step_correction(self.strategy.correction)

    @cached_property
    def _sums_features(self) -> bool:
        """True if the shared vector accumulates sums of features instead of optimizer steps."""
        return self.strategy.mixing.exchanges is not None

    @cached_property
    def _uses_raw_gradient(self) -> bool:
        """True if neither a correction nor personalization changes the gradient."""
        correction = self.strategy.correction
        return self.strategy.companion is None and type(correction) is NoCorrection


def _reject_extra_gradient(point: Tensor) -> Tensor:
    """Raise ValueError: a plain gradient would not be consistent with a replaced gradient."""
    raise ValueError(
        "the correction computes a gradient at a second point, but this method replaces only the"
        " gradient at the current model; leave the correction out, or use another method"
    )


def _update_mean_gradient(
    running_mean: MeanGradient, gradient: Tensor, num_targets: Tensor
) -> MeanGradient:
    """Add a mini-batch's gradient [P] to a running mean, weighted by its number of targets."""
    total = running_mean.targets + num_targets
    mean = running_mean.gradient + num_targets / total * (gradient - running_mean.gradient)
    return MeanGradient(torch.where(num_targets > 0, mean, running_mean.gradient), total)


def _keep_shared_or_personal_update(
    is_shared: Tensor, before: LocalState, after: LocalState
) -> LocalState:
    """Apply a local step to either the shared or the personal parameters, and undo the rest.

    This implements alternating training (`personal_steps`). The step's loss and its changes to the
    model's buffers are always kept. If the boolean scalar `is_shared` is True, the update of the
    shared parameters is kept.
    """
    unchanged_personal = before.personal._replace(buffers=after.personal.buffers)
    after_shared_step = after._replace(personal=unchanged_personal)
    after_personal_step = before._replace(loss_sum=after.loss_sum, personal=after.personal)
    return select(is_shared, after_shared_step, after_personal_step)


def count_step_gradients(strategy: Strategy, x: Tensor) -> int:
    """Return the gradients of a step, by a trial of its correction and its personalized model.

    `strategy` is bound to the model's layers, and `x` holds the initial shared parameters, [P].
    """
    correction, companion = strategy.correction, strategy.companion
    parts = Chain(correction).parts
    if companion is None and all(Elementwise in type(part).__bases__ for part in parts):
        return 1
    count = int(all(one.reads_gradient for one in filter(None, [companion, *parts])))

    def gradient(point: Tensor) -> Tensor:
        nonlocal count
        count += 1
        return torch.ones_like(point)

    # A faulty component fails again in the first round, which explains its error.
    trial = MutationMonitor(strategy).trial(reports=False)
    with trial, use_global_seed(0), torch.no_grad(), suppress(Exception):
        grad = torch.ones_like(x)
        control = correction.control(x)
        view = View(x, control, gradient, x.new_tensor(0.01), second_gradient=gradient)
        if companion is not None:
            full_gradient = torch.ones_like if companion.reads_all_data else None
            state = companion.begin(companion.init(x), x, full_gradient)
            companion.shared_gradient(grad, x, companion.step(grad, x, state, view), view)
        full = grad if correction.reads_all_data else ()
        correction.correct(grad, x, correction.begin(correction.init(x), x, control, full), view)
    return max(count, 1)


def compute_full_gradient(
    gradient_functions: Gradients,
    x: Tensor,
    parts: LocalParts,
    full_batch: Tree,
    loss_context: Tree = (),
) -> Tree:
    """Compute the gradient [P] of the mean loss over all of one client's examples.

    The model has the shared parameters x [P], and the personal parameters and buffers `parts`.
    `full_batch` holds the example indices in chunks (a `FullBatch`); with () the result is ().
    `loss_context` holds extra inputs of the loss, such as the received global model, or ().
    """

    def compute_batch_gradient(batch: Batch) -> Tensor:
        return gradient_functions.plain(x, parts, batch._replace(known=loss_context)).shared

    return _average_over_examples(compute_batch_gradient, full_batch, x.dtype)


def compute_full_loss(
    gradient_functions: Gradients,
    x: Tensor,
    parts: LocalParts,
    full_batch: Tree,
    loss_context: Tree = (),
) -> Tree:
    """Compute the mean loss [] over a client's examples; see `compute_full_gradient`."""

    def compute_batch_loss(batch: Batch) -> Tensor:
        return gradient_functions.plain(x, parts, batch._replace(known=loss_context)).loss

    return _average_over_examples(compute_batch_loss, full_batch, x.dtype)


def _average_over_examples(
    compute_value: Callable[[Batch], Tensor], full_batch: Tree, dtype: torch.dtype
) -> Tree:
    """Average a loss or gradient over all of one client's examples, one chunk at a time.

    `compute_value` returns the mean over one chunk, which is weighted by its number of examples
    without padding. The sum is computed in at least float32, and the result has `dtype`.
    """
    if is_absent(full_batch):
        return ()
    indices, masks, key = full_batch

    def evaluate_part(part: int) -> Tensor:
        part_key = key if is_absent(key) else key + part
        mask = masks if is_absent(masks) else masks[part]
        return widen_to_float32(compute_value(Batch(indices[part], mask, key=part_key)))

    if is_absent(masks):
        # One part, or parts of equal length: their mean.
        later_parts = map(evaluate_part, range(1, len(indices)))
        return (sum(later_parts, evaluate_part(0)) / len(indices)).to(dtype)
    # The sum converts the whole mask to its own type.
    counts = masks.sum(1, dtype=torch.int32).to(torch.promote_types(dtype, torch.float32))
    total = 0.0
    for part in range(len(counts)):
        # A part that consists of padding has no mean.
        total = total + torch.where(counts[part] > 0, counts[part] * evaluate_part(part), 0.0)
    return (total / counts.sum()).to(dtype)
