"""Check that the objective's gradient is that of `backward()`, also with gradient accumulation.

The objective swaps the parameters in the attributes of the model's modules. If `forward` reads a
parameter in another way, such as through a Python list or another stored reference, that parameter
would silently keep its initial value. Gradient accumulation needs a loss that is a mean, and a
model that treats each example independently.

The checks take the initial shared parameters `x` [P], the initial personal parameters and buffers
`local_parts`, and the indices [B] of the examples on which they compare gradients. They compute the
gradients at randomly perturbed parameters.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.data.lazy.sources import Source
from fedlocal.data.target_check import iterate_target_blocks
from fedlocal.objective.checks.dry_run import TRIAL_SEED, suppress_errors_except_oom
from fedlocal.objective.checks.rowwise_check import ROWWISE_SEED
from fedlocal.objective.checks.tolerances import (
    are_close,
    are_within_rounding,
    record_numeric_precision,
)
from fedlocal.objective.checks.write_trial import StorageAccessLog, find_storage
from fedlocal.objective.gradients import Batch, LocalParts
from fedlocal.objective.layout import is_buffer_resized
from fedlocal.objective.network.forward import Task, assemble_model_batch, call_model
from fedlocal.objective.network.frozen import find_quantized_layers, split_into_blocks
from fedlocal.objective.network.model import (
    copy_model_sharing_frozen,
    copy_model_sharing_parameters,
)
from fedlocal.objective.network.writes import IN_PLACE_ADVICE, Writes, are_identical
from fedlocal.objective.objective import Objective
from fedlocal.objective.precision import (
    call_in_at_least_float32,
    use_full_precision,
    widen_to_float32,
)
from fedlocal.objective.randomness.seeding import use_seeded_global_generators
from fedlocal.objective.steps.micro_batches import (
    ACCUMULATE_ADVICE,
    LossDivisorTracker,
    backward_in_micro_batches,
    split_evenly,
)
from fedlocal.objective.steps.target_weights import compute_target_weights
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.trees import is_present, leaves, load_flat_vector, tree_map
from fedlocal.vectors.trial_noise import draw_probe_noise

log = get_logger(__name__)

# Standard deviations of the parameter noise, tried in turn, since large noise may overflow.
_PERTURBATIONS = (0.1, 0.01, 0.001)

# Standard deviation of the noise added to the parameters: initially all outputs may be equal.
_PERTURBATION = 0.02
ACCUMULATION_CHECK = "that accumulate gives the gradient of the whole batch"
_NOT_A_MEAN_REASON = (
    "the loss is not a mean over the targets that are not ignored, or the model mixes examples in"
    " train mode"
)


@use_full_precision()
def check_gradient_matches_backward(
    objective: Objective, x: Tensor, local_parts: LocalParts, example_indices: Tensor
) -> None:
    """Raise ValueError if fedlocal's gradient differs from a plain `backward()` on a model copy.

    The gradients are compared at the initial shared parameters `x` [P], on the examples with the
    indices `example_indices` [B].
    """
    objective = replace(objective, precision="full", l2=0.0)
    key = torch.tensor(TRIAL_SEED, device=x.device) if objective.random.in_train else ()
    batch = Batch(example_indices, key=key)
    for noise_std in _PERTURBATIONS:
        generator = torch.Generator().manual_seed(TRIAL_SEED)
        perturbed = draw_probe_noise(x, generator).mul_(noise_std).add_(x)
        personal = local_parts.personal
        if is_present(personal):
            personal = personal + noise_std * draw_probe_noise(personal, generator)
        parts = LocalParts(personal, local_parts.buffers)
        try:
            gradient = objective.gradient(perturbed, parts, batch)
        except RuntimeError as error:
            if "modified inplace" not in str(error):
                raise
            raise ValueError(f"forward writes to a parameter{IN_PLACE_ADVICE}") from error
        if is_present(parts.buffers) and gradient.buffers.shape != parts.buffers.shape:
            raise ValueError(
                "forward changes the size of one of the buffers"
                f" {', '.join(objective.layout.buffers.names)}; register it with its final shape"
            )
        model = _copy_model_with_values(objective, perturbed, parts)
        # Free memory early: a site's memory use peaks in this check.
        del perturbed
        expected = _compute_reference_gradients(objective, model, batch)
        del model
        actual = objective.layout.shared.named(gradient.shared)
        if is_present(personal):
            actual |= objective.layout.personal.named(gradient.personal)
        grads = *expected.values(), *actual.values()
        # A finite sum proves that all entries are finite, without a temporary copy.
        doubtful = (grad for grad in grads if not grad.sum().isfinite())
        if all(block.isfinite().all() for grad in doubtful for block in split_into_blocks(grad)):
            break
    else:
        return
    expected = {name: grad for name, grad in expected.items() if grad.numel()}
    scale = max((float(grad.abs().max()) for grad in expected.values()), default=0.0)
    errors = {name: float((actual[name] - grad).abs_().max()) for name, grad in expected.items()}
    epsilon = torch.finfo(x.dtype).eps
    if max(errors.values(), default=0.0) > epsilon**0.5 * scale:
        del gradient, expected, actual, grads
        epsilon = max(epsilon, _find_gradient_machine_epsilon(objective, x, local_parts, batch))
    for name, difference in errors.items():
        if difference > epsilon**0.5 * scale:
            raise ValueError(
                f"the gradient for {name} is not the one that backward() gives: forward reads this"
                " parameter without going through its module's attribute, for example by a Python"
                " list of parameters; use the attribute itself, or nn.ParameterList"
            )


def _find_gradient_machine_epsilon(
    objective: Objective, x: Tensor, parts: LocalParts, batch: Batch
) -> float:
    """Return the machine epsilon of the coarsest dtype used in computing the gradient on `batch`.

    It is 0 instead if the model bypasses the shared parameters `x` [P] and `parts` and reads one of
    its original parameters, because a 16-bit tolerance could hide that error.
    """
    replaced = {find_storage(one) for one in objective.model.parameters() if one.requires_grad}
    # The model's own parameters may be views of x.
    x, parts = tree_map(torch.clone, (x, parts))
    compute = partial(objective.gradient, x, parts, batch)
    accesses = StorageAccessLog(())
    with suppress_errors_except_oom(), accesses:
        compute()
    return record_numeric_precision(compute).epsilon if replaced.isdisjoint(accesses.read) else 0.0


def _copy_model_with_values(objective: Objective, x: Tensor, parts: LocalParts) -> nn.Module:
    """Return a copy of the objective's model, loaded with values from flat vectors.

    `x` holds the shared parameters, [P], and `parts` the personal parameters and the buffers.
    """
    model = copy_model_sharing_frozen(objective.model)
    layout = objective.layout
    load_flat_vector(model, x, layout.shared)
    for spec, part in ((layout.personal, parts.personal), (layout.buffers, parts.buffers)):
        if is_present(part):
            load_flat_vector(model, part, spec)
    return model


def _compute_reference_gradients(
    objective: Objective, model: nn.Module, batch: Batch
) -> dict[str, Tensor]:
    """Compute each trained parameter's gradient, by name, with `loss.backward()` on a copy."""
    layout = objective.layout
    inputs, targets = objective.examples(Batch(batch.indices))
    with torch.enable_grad(), objective.drawn_from(batch.key, inputs):
        output, targets = call_model(objective.task, model, assemble_model_batch(inputs, targets))
        loss = call_in_at_least_float32(objective.loss, output, targets)
        # Free the output before the backward pass.
        del output
        if loss.requires_grad:
            loss.backward()
    trained = {*layout.shared.names, *layout.personal.names} - layout.shared.held
    return {
        name: torch.zeros_like(p) if p.grad is None else p.grad
        for name, p in model.named_parameters()
        if name in trained
    }


def check_gradient_accumulation(
    objective: Objective, x: Tensor, local_parts: LocalParts, example_indices: Tensor
) -> None:
    """Raise ValueError if gradient accumulation does not reproduce the whole batch's gradient.

    A model that draws random numbers, as in dropout, gets a warning, since its micro-batches draw
    other numbers than the whole batch would.
    """
    parts = objective.accumulate
    if reason := explain_inexact_accumulation(objective, x, local_parts, example_indices):
        raise _make_accumulation_error(parts, reason)
    if objective.task is not None:
        source = Source(objective.x, objective.y, objective.scale)
        read = partial(source.read, example_indices.numpy(force=True))
        check_micro_batch_gradients(objective.model, objective.task, objective.loss, read, parts)
    elif objective.random.in_train:
        _warn_of_micro_batch_randomness(parts, is_mean_verified=not objective.random.in_eval)


def explain_inexact_accumulation(
    objective: Objective, x: Tensor, local_parts: LocalParts, example_indices: Tensor
) -> str:
    """Return why gradient accumulation would differ from the whole batch's gradient, or "".

    Typical reasons are BatchNorm, or a loss that is not a mean over targets. `x` [P] holds the
    initial shared parameters, and `example_indices` [B] selects the examples of the comparison.
    """
    if is_present(local_parts.buffers):
        return (
            f"each micro-batch would change {objective.layout.buffers.names[0]}; use GroupNorm in"
            " place of BatchNorm, or buffers=frozen"
        )
    remedy = ACCUMULATE_ADVICE if objective.accumulate > 1 else ""
    if objective.in_context is not None:
        return f"the loss reads more than outputs and targets{remedy}"
    loss = objective.loss
    settings = getattr(loss, "keywords", {})
    if getattr(loss, "label_smoothing", settings.get("label_smoothing")) and any(
        ((compute_target_weights(loss, part) == 0) & (part >= 0)).any()
        for part in iterate_target_blocks(objective.y)
    ):
        return f"label_smoothing gives a loss to targets whose class has the weight 0{remedy}"
    if objective.random.in_eval:
        return ""
    if not objective.rowwise:
        return f"an output depends on the other examples, as with BatchNorm{remedy}"
    if not _is_accumulation_exact(objective, x, local_parts, example_indices):
        return _NOT_A_MEAN_REASON + remedy
    return ""


@use_full_precision()
@torch.no_grad()
def _is_accumulation_exact(
    objective: Objective, x: Tensor, local_parts: LocalParts, rows: Tensor
) -> bool:
    """Return whether two micro-batches give the whole batch's gradient, up to rounding.

    The comparison uses a randomly perturbed copy of the shared parameters `x` [P], and the examples
    with the indices `rows` [B].
    """
    exact = replace(objective, precision="full", l2=0.0)
    if objective.random.in_train:
        model = copy_model_sharing_parameters(objective.evaluated)
        exact = replace(exact, model=model, writes=Writes())
    generator = torch.Generator().manual_seed(ROWWISE_SEED)
    perturbed = x + _PERTURBATION * torch.randn(x.shape, generator=generator).to(x)
    batch = Batch(rows)
    whole, accumulated = (
        leaves(tuple(replace(exact, accumulate=parts).gradient(perturbed, local_parts, batch)))
        for parts in (1, 2)
    )
    if all(map(are_close, accumulated, whole, strict=False)):
        return True
    calls = list[tuple[Tensor, Tensor]]()

    def record_call(output: Tensor, targets: Tensor) -> Tensor:
        calls.append((output.detach(), targets))
        return objective.loss(output, targets)

    recording = replace(exact, loss=record_call, accumulate=1)
    is_near = are_within_rounding(
        accumulated, whole, lambda: recording.gradient(perturbed, local_parts, batch)
    )
    # The tolerance of a low-precision model may hide a loss term that is not a mean.
    return is_near and all(_is_loss_weighted_mean(objective.loss, *call) for call in calls)


def _is_loss_weighted_mean(loss: Callable[..., Tensor], output: Tensor, targets: Tensor) -> bool:
    """Return whether a batch's loss equals the weighted mean of the losses of its two halves.

    Each half is weighted by its number of non-ignored targets, or by the sum of their class
    weights. Gradient accumulation relies on this property.
    """
    parts = [*split_evenly(len(targets), 2)]
    weights = [float(compute_target_weights(loss, targets[part]).sum()) for part in parts]
    pairs = zip(weights, parts, strict=True)
    terms = [weight * loss(output[part], targets[part]) for weight, part in pairs if weight]
    return not terms or are_close(torch.stack(terms).sum() / sum(weights), loss(output, targets))


@use_full_precision()
@torch.enable_grad()
def check_micro_batch_gradients(
    model: nn.Module,
    task: Task,
    loss: Callable[..., Tensor],
    read_batch: Callable[[], Any],
    num_micro_batches: int,
) -> None:
    """Check gradient accumulation on a copy of a model whose batches may have any structure.

    The model must be in train mode, and `read_batch` returns the same small batch in every call.
    The test uses two micro-batches; `num_micro_batches` is for messages. A warning is logged if the
    model is random, or if the denominator of the loss's mean cannot be detected.

    Raises:
        ValueError: The model changes a buffer, or the accumulated gradient differs from the whole
            batch's.
    """
    trial = _AccumulationTrial(copy_model_sharing_frozen(model), task, loss, read_batch)
    key = torch.tensor(TRIAL_SEED, device=trial.trained_parameters[0].device)
    with use_global_seed(TRIAL_SEED), use_seeded_global_generators(key):
        _run_accumulation_trial(trial, num_micro_batches)


@dataclass(frozen=True)
class _AccumulationTrial:
    """Computes losses and gradients on one batch, with and without gradient accumulation.

    Attributes:
        model: A copy of the model, which the trial changes.
        task: Calls the model on a batch.
        loss: (output, targets) -> scalar.
        read: Returns the same small batch in every call.
    """

    model: nn.Module
    task: Task
    loss: Callable[..., Tensor]
    read: Callable[[], Any]

    @property
    def trained_parameters(self) -> list[nn.Parameter]:
        return [one for one in self.model.parameters() if one.requires_grad]

    def compute_loss(self, batch: Any) -> Tensor:
        return call_in_at_least_float32(self.loss, *call_model(self.task, self.model, batch))

    def is_random(self) -> bool:
        """Return whether two calls on the same batch give different losses."""
        return not are_identical(*(self.compute_loss(self.read()).detach() for _ in range(2)))

    def has_detectable_mean(self) -> bool:
        """Return whether `LossDivisorTracker` finds a mean in the loss."""
        batch = self.read()
        with LossDivisorTracker() as tracker:
            loss = self.compute_loss(batch)
        return bool(tracker.get_means(loss))

    def compute_gradient(self, parts: int) -> Tensor:
        """Return the flat gradient of the batch, accumulated over `parts` micro-batches."""
        self.model.zero_grad()
        backward_in_micro_batches(self.compute_loss, self.read(), parts, self.trained_parameters)
        grads = (
            torch.zeros_like(p) if p.grad is None else p.grad.to_dense()
            for p in self.trained_parameters
        )
        return torch.cat([widen_to_float32(one).flatten() for one in grads])

    def is_exact(self) -> bool:
        """Return whether two micro-batches give the whole batch's gradient, up to rounding."""
        whole = self.compute_gradient(1)
        error = (self.compute_gradient(2) - whole).norm()
        epsilon = record_numeric_precision(lambda: self.compute_loss(self.read())).epsilon
        return not error > max(epsilon, torch.finfo(whole.dtype).eps) ** 0.5 * whole.norm()


def _run_accumulation_trial(trial: _AccumulationTrial, num_micro_batches: int) -> None:
    """Perturb the trial's model, and run the tests of `check_micro_batch_gradients`."""
    generator = torch.Generator().manual_seed(TRIAL_SEED)
    for parameter in trial.trained_parameters:
        parameter.data.add_(draw_probe_noise(parameter.data, generator), alpha=_PERTURBATION)
    before = {name: one.clone() for name, one in trial.model.named_buffers()}
    is_random = trial.is_random()
    for name, buffer in trial.model.named_buffers():
        old = before.get(name, buffer)
        if not (is_buffer_resized(old, buffer) or are_identical(old, buffer)):
            raise _make_accumulation_error(
                num_micro_batches, f"each micro-batch would change {name}{ACCUMULATE_ADVICE}"
            )
    if is_random:
        trial.model.eval()
        # In eval mode, 8-bit layers round their inputs, and cuDNN's RNNs have no backward pass.
        for layer in find_quantized_layers(trial.model).values():
            layer.train()
        for layer in trial.model.modules():
            if isinstance(layer, nn.RNNBase):
                layer.train().dropout = 0.0
    is_mean_verified = not (is_random and trial.is_random())
    if is_mean_verified and not trial.is_exact():
        raise _make_accumulation_error(num_micro_batches, _NOT_A_MEAN_REASON + ACCUMULATE_ADVICE)
    if is_random:
        _warn_of_micro_batch_randomness(num_micro_batches, is_mean_verified)
    if not trial.has_detectable_mean():
        log.warning(
            "accumulate=%d cannot see by which number the loss divides, and weights micro-batches"
            " by their examples; that changes the step if their numbers of targets differ",
            num_micro_batches,
        )


def _make_accumulation_error(num_micro_batches: int, reason: str) -> ValueError:
    """Return the error that says why gradient accumulation cannot reproduce a full-batch step."""
    return ValueError(
        f"accumulate={num_micro_batches} cannot reproduce the full-batch step with gradient"
        f" accumulation: {reason}"
    )


def _warn_of_micro_batch_randomness(num_micro_batches: int, is_mean_verified: bool) -> None:
    """Warn that gradient accumulation changes the model's random numbers, such as dropout masks."""
    unchecked = "; the loss is assumed to be a mean over targets, which was not checked"
    log.warning(
        "accumulate=%d draws different random numbers (for example in dropout) than the whole batch"
        " would: the steps are equal in distribution only%s",
        num_micro_batches,
        "" if is_mean_verified else unchecked,
    )
