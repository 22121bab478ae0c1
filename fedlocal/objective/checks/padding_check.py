"""Check whether mini-batches of different sizes may be padded to a common size.

Padding with a mask is fast, because clients with different batch sizes are computed in one call. It
is correct only if the model treats each example independently and the loss is the mean of its
per-example values. Only the losses listed here are trusted to be such a mean. Without padding, only
clients with the same batch size are computed together.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.data.target_check import has_target_value
from fedlocal.objective.accuracy import get_ignore_index
from fedlocal.objective.checks.tolerances import are_close
from fedlocal.objective.checks.trial_memory import run_check_or_skip_on_oom
from fedlocal.objective.class_criteria import NLL, CrossEntropy
from fedlocal.objective.criteria import MAE, MSE, BinaryCrossEntropy, Huber
from fedlocal.objective.gradients import Batch, LocalParts
from fedlocal.objective.losses import cross_entropy, squared_error
from fedlocal.objective.objective import Objective
from fedlocal.objective.precision import use_full_precision
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import is_present, leaves

# Losses that are means over examples, provided that they have no weights and ignore no target.
MEAN_LOSS_FUNCTIONS = {
    cross_entropy, squared_error, F.binary_cross_entropy, F.binary_cross_entropy_with_logits,
    F.cross_entropy, F.huber_loss, F.l1_loss, F.mse_loss, F.nll_loss, F.smooth_l1_loss,
}  # fmt: skip
MEAN_LOSS_CLASSES = {
    MAE, MSE, NLL, BinaryCrossEntropy, CrossEntropy, Huber, nn.BCELoss, nn.BCEWithLogitsLoss,
    nn.CrossEntropyLoss, nn.HuberLoss, nn.L1Loss, nn.MSELoss, nn.NLLLoss, nn.SmoothL1Loss,
}  # fmt: skip
# Target that torch's classification losses ignore by default.
DEFAULT_IGNORE_INDEX = -100

# Standard deviation of the perturbation of the parameters, and its seed: initially all outputs
# may be equal, which would hide that they depend on each other.
PERTURBATION = 0.1
PADDING_SEED = 7


def is_mean_over_examples(loss: Any, targets: Tensor) -> bool:
    """Return whether a loss is known to be the mean of its values on single examples.

    >>> targets = torch.tensor([0, 1])
    >>> is_mean_over_examples(nn.CrossEntropyLoss(), targets)
    True
    >>> is_mean_over_examples(lambda o, t: o.mean(), targets)
    False
    >>> is_mean_over_examples(nn.CrossEntropyLoss(ignore_index=1), targets)
    False
    """
    if isinstance(loss, nn.Module):
        weighted = any(True for _ in loss.buffers())
        known = type(loss) in MEAN_LOSS_CLASSES and getattr(loss, "reduction", "mean") == "mean"
        if weighted or not known:
            return False
    elif not any(loss is function for function in MEAN_LOSS_FUNCTIONS):
        return False
    ignored = get_ignore_index(loss)
    return not has_target_value(targets, DEFAULT_IGNORE_INDEX if ignored is None else ignored)


@use_full_precision()
@torch.no_grad()
def padding_is_exact(
    objective: Objective,
    x: Tensor,
    own: LocalParts,
    widths: Sequence[int] = (1, 8),
    examples: IntArray | None = None,
) -> bool:
    """Return whether a padded batch with a mask gives the gradient of its real examples.

    The run's smallest batch is padded to its largest. A model with buffers that change is never
    padded, since such a model may treat its examples differently later in the run.

    Args:
        objective: Model, loss and examples.
        x: The initial shared parameters, [P].
        own: The initial personal parameters and buffers.
        widths: Batch sizes that occur in the run.
        examples: Indices of the examples that may be tried, as many as the largest batch has or
            more; None for all.
    """
    if (
        is_present(own.buffers)
        or objective.in_context is not None
        or objective.task
        or objective.writes.sequential_reason
    ):
        return False
    adds_ignored = objective.dense is not None and objective.dense.ignored is not None
    if adds_ignored or not is_mean_over_examples(objective.loss, objective.y):
        return False
    candidates = np.arange(len(objective.x)) if examples is None else examples
    num_real = min(widths)
    width = max(widths)
    if num_real == width:
        # No mini-batch is padded, but the chunks of a full gradient may be.
        num_real = max(1, width // 2)
    # Take examples from all clients, because the examples of one client may be alike.
    rows = candidates[np.linspace(0, len(candidates) - 1, width).astype(int)]
    batch = Batch(
        torch.from_numpy(rows).to(x.device),
        torch.arange(width, device=x.device) < num_real,
        key=torch.tensor(PADDING_SEED, device=x.device) if objective.random.in_train else (),
    )
    # A smaller batch would prove nothing about a model that reads the size of its batch.
    return run_check_or_skip_on_oom(
        "that batches of different sizes may be padded; they are not padded",
        lambda _: _is_padded_gradient_exact(objective, x, own, batch, num_real),
        fallback=False,
    )


def _is_padded_gradient_exact(
    objective: Objective, x: Tensor, local_parts: LocalParts, batch: Batch, num_real: int
) -> bool:
    """Return whether a padded, masked batch gives the same gradient as its real examples alone.

    The tolerance is not relaxed for models that compute in low precision: that could hide an effect
    of the padding, which is only a speed optimization.

    Args:
        objective: The model, the loss and the training examples.
        x: The flat shared parameters, [P]; the comparison uses a randomly perturbed copy.
        local_parts: The initial personal (never exchanged) parameters and the buffers.
        batch: The padded batch.
        num_real: The number of examples at the start of the batch that are not padding.
    """
    noise = PERTURBATION * torch.randn(
        x.shape, generator=torch.Generator().manual_seed(PADDING_SEED)
    ).to(x)
    full = replace(objective, precision="full")
    padded = full.gradient(x + noise, local_parts, batch)
    unpadded = batch._replace(indices=batch.indices[:num_real], mask=())
    plain = full.gradient(x + noise, local_parts, unpadded)
    finite = all(bool(part.isfinite().all()) for part in leaves(tuple(plain)))
    return finite and all(map(are_close, leaves(tuple(padded)), leaves(tuple(plain)), strict=False))
