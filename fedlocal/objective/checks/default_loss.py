"""Choose the loss of a run that names none, from the model's output and the targets."""

import warnings

import torch
from torch import Tensor, nn

from fedlocal.objective.checks.dry_run import DryRun, deep_copy
from fedlocal.objective.class_criteria import NOTHING, CrossEntropy
from fedlocal.objective.losses import cross_entropy, squared_error
from fedlocal.objective.objective import Loss


def default_loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Loss:
    """Return squared error for floating-point targets of the output's shape, else cross-entropy.

    Floating-point targets that are all 0 or 1 are probably classes. They get cross-entropy, which
    rejects their dtype with a message that names the fix.
    """
    with torch.no_grad():
        output = DryRun(deep_copy(model).eval(), cross_entropy, inputs, targets).output()
    column = targets[:, None] if targets.dim() == 1 else targets
    if not targets.is_floating_point() or column.shape[1:] != output.shape[1:]:
        return cross_entropy
    return cross_entropy if bool(((targets == 0) | (targets == 1)).all()) else squared_error


def loss_of_masks(model: nn.Module, inputs: Tensor, targets: Tensor) -> Loss:
    """Return cross-entropy for masks [B, H, W], over axis 1 if only that class axis fits."""
    with torch.no_grad():
        shape = DryRun(deep_copy(model).eval(), cross_entropy, inputs, targets).output().shape
    if targets.is_floating_point() or shape[2:] != targets.shape[1:]:
        return cross_entropy
    if shape[:-1] != targets.shape:
        return CrossEntropy(ignore_index=NOTHING, class_dim=1)
    warnings.warn(
        f"the classes are assumed to be the last dimension of the model's output {[*shape]}; if"
        " they are its channels, use loss=cross_entropy loss.class_dim=1, or"
        " CrossEntropy(class_dim=1)",
        stacklevel=5,
    )
    return cross_entropy
