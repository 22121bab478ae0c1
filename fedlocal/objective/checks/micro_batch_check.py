"""Check gradient accumulation on a batch of any structure, for a `Strategy` or a `Method`."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.objective.checks.dry_run import TRIAL_SEED, copy_model_sharing_frozen
from fedlocal.objective.checks.tolerances import record_numeric_precision
from fedlocal.objective.layout import is_buffer_resized
from fedlocal.objective.network.forward import Task, call_model
from fedlocal.objective.network.quantized import find_quantized_layers
from fedlocal.objective.network.writes import are_identical
from fedlocal.objective.precision import use_full_precision
from fedlocal.objective.randomness.seeded_random import use_seeded_global_generators
from fedlocal.objective.steps.loss_means import LossDivisorTracker
from fedlocal.objective.steps.micro_batches import ACCUMULATE_ADVICE, backward_in_micro_batches
from fedlocal.objective.widening import call_in_at_least_float32, widen_to_float32
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.trial_noise import draw_probe_noise

log = get_logger(__name__)

# Standard deviation of the noise added to the parameters: initially all outputs may be equal.
PERTURBATION = 0.02
ACCUMULATION_CHECK = "that accumulate gives the gradient of the whole batch"
NOT_A_MEAN_REASON = (
    "the loss is not a mean over the targets that are not ignored, or the model mixes examples in"
    " train mode"
)


def make_accumulation_error(num_micro_batches: int, reason: str) -> ValueError:
    """Return the error that says why gradient accumulation cannot reproduce a full-batch step."""
    return ValueError(
        f"accumulate={num_micro_batches} cannot reproduce the full-batch step with gradient"
        f" accumulation: {reason}"
    )


def warn_of_micro_batch_randomness(num_micro_batches: int, is_mean_verified: bool) -> None:
    """Warn that gradient accumulation changes the model's random numbers, such as dropout masks.

    Args:
        num_micro_batches: The number of micro-batches per batch.
        is_mean_verified: Whether the loss was verified to be a mean over targets. If not, the
            warning adds that this is only assumed.
    """
    unchecked = "; the loss is assumed to be a mean over targets, which was not checked"
    log.warning(
        "accumulate=%d draws different random numbers (for example in dropout) than the whole batch"
        " would: the steps are equal in distribution only%s",
        num_micro_batches,
        "" if is_mean_verified else unchecked,
    )


@use_full_precision()
@torch.enable_grad()
def check_micro_batch_gradients(
    model: nn.Module,
    task: Task,
    loss: Callable[..., Tensor],
    read_batch: Callable[[], Any],
    num_micro_batches: int,
) -> None:
    """Raise ValueError if gradient accumulation does not reproduce the whole batch's gradient.

    The batch may have any structure. A model that draws random numbers, as in dropout, gets a
    warning, since its micro-batches draw other numbers than the whole batch would.

    Args:
        model: The model in train mode; it is not changed.
        task: Calls the model on a batch, and returns the output and the targets.
        loss: The loss.
        read_batch: Returns the same small batch in every call.
        num_micro_batches: The run's setting `accumulate`, for messages; the test uses two.
    """
    trial = _AccumulationTrial(copy_model_sharing_frozen(model), task, loss, read_batch)
    with (
        use_global_seed(TRIAL_SEED),
        use_seeded_global_generators(
            torch.tensor(TRIAL_SEED, device=trial.trained_parameters[0].device)
        ),
    ):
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


def _run_accumulation_trial(trial: _AccumulationTrial, num_micro_batches: int) -> None:
    """Test gradient accumulation on the model copy and the batch that `trial` holds.

    The copy's parameters are perturbed first. A warning is logged if the model is random, or if the
    denominator of the loss's mean cannot be detected. `num_micro_batches` is only for messages.

    Raises:
        ValueError: The model changes a buffer, or the accumulated gradient differs from the whole
            batch's.
    """
    generator = torch.Generator().manual_seed(TRIAL_SEED)
    for parameter in trial.trained_parameters:
        parameter.data.add_(draw_probe_noise(parameter.data, generator), alpha=PERTURBATION)
    before = {name: one.clone() for name, one in trial.model.named_buffers()}
    is_random = trial.is_random()
    for name, buffer in trial.model.named_buffers():
        old = before.get(name, buffer)
        if not (is_buffer_resized(old, buffer) or are_identical(old, buffer)):
            raise make_accumulation_error(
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
    if is_mean_verified and not _is_micro_batching_exact(trial):
        raise make_accumulation_error(num_micro_batches, NOT_A_MEAN_REASON + ACCUMULATE_ADVICE)
    if is_random:
        warn_of_micro_batch_randomness(num_micro_batches, is_mean_verified)
    if not trial.has_detectable_mean():
        log.warning(
            "accumulate=%d cannot see by which number the loss divides, and weights micro-batches"
            " by their examples; that changes the step if their numbers of targets differ",
            num_micro_batches,
        )


def _is_micro_batching_exact(trial: _AccumulationTrial) -> bool:
    """Return whether two micro-batches give the whole batch's gradient, up to rounding."""
    whole = trial.compute_gradient(1)
    error = (trial.compute_gradient(2) - whole).norm()
    epsilon = record_numeric_precision(lambda: trial.compute_loss(trial.read())).epsilon
    return not error > max(epsilon, torch.finfo(whole.dtype).eps) ** 0.5 * whole.norm()
