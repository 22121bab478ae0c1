"""Check that gradient accumulation gives the same step as the whole batch."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from fedlocal.data.lazy.sources import Source
from fedlocal.data.target_check import iterate_target_blocks
from fedlocal.objective.checks.micro_batch_check import (
    NOT_A_MEAN_REASON,
    PERTURBATION,
    check_micro_batch_gradients,
    make_accumulation_error,
    warn_of_micro_batch_randomness,
)
from fedlocal.objective.checks.rowwise_check import ROWWISE_SEED
from fedlocal.objective.checks.tolerances import are_close, are_within_rounding
from fedlocal.objective.gradients import Batch, LocalParts
from fedlocal.objective.network.evaluation_state import copy_model_sharing_parameters
from fedlocal.objective.network.writes import Writes
from fedlocal.objective.objective import Objective
from fedlocal.objective.precision import use_full_precision
from fedlocal.objective.steps.accumulation import split_evenly
from fedlocal.objective.steps.micro_batches import ACCUMULATE_ADVICE
from fedlocal.objective.steps.target_weights import compute_target_weights
from fedlocal.vectors.trees import is_present, leaves


def check_gradient_accumulation(
    objective: Objective, x: Tensor, local_parts: LocalParts, example_indices: Tensor
) -> None:
    """Raise ValueError if gradient accumulation does not reproduce the whole batch's gradient.

    A model that draws random numbers, as in dropout, gets a warning, since its micro-batches draw
    other numbers than the whole batch would.

    Args:
        objective: Model, loss and examples.
        x: The initial parameters that clients exchange, flattened, [P].
        local_parts: The initial personal parameters and buffers.
        example_indices: Indices of the examples on which the gradients are compared, [B].
    """
    parts = objective.accumulate
    if reason := explain_inexact_accumulation(objective, x, local_parts, example_indices):
        raise make_accumulation_error(parts, reason)
    if objective.task is not None:
        source = Source(objective.x, objective.y, objective.scale)
        read = partial(source.read, example_indices.numpy(force=True))
        check_micro_batch_gradients(objective.model, objective.task, objective.loss, read, parts)
    elif objective.random.in_train:
        warn_of_micro_batch_randomness(parts, is_mean_verified=not objective.random.in_eval)


def explain_inexact_accumulation(
    objective: Objective, x: Tensor, local_parts: LocalParts, example_indices: Tensor
) -> str:
    """Return why gradient accumulation would differ from the whole batch's gradient, or "".

    Typical reasons are BatchNorm, or a loss that is not a mean over targets.

    Args:
        objective: The model, the loss and the training examples.
        x: The initial parameters that clients exchange, flattened, [P].
        local_parts: The initial personal (never exchanged) parameters and the buffers.
        example_indices: Indices of the examples on which the gradients are compared, [B].
    """
    if is_present(local_parts.buffers):
        return (
            f"each micro-batch would change {objective.layout.buffers.names[0]}; use GroupNorm in"
            " place of BatchNorm, or buffers=frozen"
        )
    remedy = ACCUMULATE_ADVICE if objective.accumulate > 1 else ""
    if objective.in_context is not None:
        return f"the loss reads more than outputs and targets{remedy}"
    if _has_smoothed_zero_weight_targets(objective):
        return f"label_smoothing gives a loss to targets whose class has the weight 0{remedy}"
    if objective.random.in_eval:
        return ""
    if not objective.rowwise:
        return f"an output depends on the other examples, as with BatchNorm{remedy}"
    if not _is_accumulation_exact(objective, x, local_parts, example_indices):
        return NOT_A_MEAN_REASON + remedy
    return ""


def _has_smoothed_zero_weight_targets(objective: Objective) -> bool:
    """Return whether the loss uses label smoothing while some training target has the weight 0.

    Smoothing gives a loss to targets of a class with the weight 0, so gradient accumulation cannot
    weight its micro-batches correctly.
    """
    loss = objective.loss
    y = objective.y
    settings = getattr(loss, "keywords", {})
    if not getattr(loss, "label_smoothing", settings.get("label_smoothing")):
        return False
    return any(
        ((compute_target_weights(loss, part) == 0) & (part >= 0)).any()
        for part in iterate_target_blocks(y)
    )


@use_full_precision()
@torch.no_grad()
def _is_accumulation_exact(
    objective: Objective, x: Tensor, local_parts: LocalParts, rows: Tensor
) -> bool:
    """Return whether two micro-batches give the whole batch's gradient, up to rounding.

    Args:
        objective: The model, the loss and the training examples.
        x: The flat shared parameters, [P]; the comparison uses a randomly perturbed copy.
        local_parts: The initial personal (never exchanged) parameters and the buffers.
        rows: Indices of the batch's examples, [B].
    """
    exact = replace(objective, precision="full", l2=0.0)
    if objective.random.in_train:
        model = copy_model_sharing_parameters(objective.evaluated)
        exact = replace(exact, model=model, writes=Writes())
    generator = torch.Generator().manual_seed(ROWWISE_SEED)
    perturbed = x + PERTURBATION * torch.randn(x.shape, generator=generator).to(x)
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
