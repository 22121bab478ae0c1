"""Recognize the losses that are weighted means over targets, and find each target's weight."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.objective.criteria import (
    NLL,
    TORCH_IGNORE_INDEX,
    Classes,
    CrossEntropy,
    get_ignore_index,
)
from fedlocal.objective.losses import cross_entropy
from fedlocal.utils.torch_private import has_forward_hook

_CROSS_ENTROPY_FUNCTIONS = (cross_entropy, F.cross_entropy, F.nll_loss)
_CROSS_ENTROPY_CLASSES = (CrossEntropy, NLL, nn.CrossEntropyLoss, nn.NLLLoss)


def is_standard_cross_entropy(loss: Any) -> bool:
    """Return whether a loss is a standard cross-entropy, whose weighting of targets is known."""
    if type(loss) in _CROSS_ENTROPY_CLASSES:
        return not has_forward_hook(loss)
    return any(loss is function for function in _CROSS_ENTROPY_FUNCTIONS)


def is_mean_over_tokens(loss: Any, targets: Tensor) -> bool:
    """Return whether a loss is an unweighted mean cross-entropy over several labels per example.

    This is the usual case for a language model, whose `targets` are token ids [B, T].
    """
    if targets.dim() < 2 or targets.is_floating_point():
        return False
    if type(loss) not in _CROSS_ENTROPY_CLASSES:
        return any(loss is function for function in _CROSS_ENTROPY_FUNCTIONS)
    return not [*loss.buffers()] and getattr(loss, "reduction", "mean") == "mean"


def find_padding_target(loss: Any, targets: Tensor) -> int | None:
    """Return the target value that marks padding tokens: the `ignore_index` of the loss.

    The result is None unless the loss is a standard unweighted cross-entropy over token targets
    that is known to skip this value.

    >>> targets = torch.zeros(2, 8, dtype=torch.int64)
    >>> find_padding_target(nn.CrossEntropyLoss(), targets)
    -100
    >>> find_padding_target(cross_entropy, targets) is None
    True
    """
    if not is_mean_over_tokens(loss, targets) or loss is cross_entropy:
        return None
    if not isinstance(loss, nn.Module):
        return TORCH_IGNORE_INDEX
    # Balanced class weights are not in a buffer yet.
    weighted = isinstance(loss, Classes) and getattr(loss, "class_weights", None) is not None
    return None if weighted or has_forward_hook(loss) else get_ignore_index(loss)


def compute_target_weights(loss: Callable[..., Tensor], targets: Tensor) -> Tensor:
    """Return each target's weight in the loss: 0 if it is ignored, else its class weight or 1.

    A loss without an `ignore_index` is assumed to ignore -100, as torch's losses do.

    >>> loss = nn.CrossEntropyLoss(torch.tensor([1.0, 3.0]))
    >>> compute_target_weights(loss, torch.tensor([1, -100, 0]))
    tensor([3., 0., 1.])
    """
    if targets.is_floating_point() or targets.dtype == torch.bool:
        return torch.ones_like(targets, dtype=torch.bool)
    if isinstance(loss, Classes) and (weights := loss.weight_of(targets)) is not None:
        return weights * (targets.long() != TORCH_IGNORE_INDEX)
    ignored = get_ignore_index(loss)
    # The class weights of a torch cross-entropy or NLL loss are [C].
    class_weights = None
    if isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss):
        class_weights = loss.weight
    elif getattr(loss, "func", None) in (F.cross_entropy, F.nll_loss):
        class_weights = getattr(loss, "keywords", {}).get("weight")
    is_counted = targets.long() != (TORCH_IGNORE_INDEX if ignored is None else ignored)
    return is_counted if class_weights is None else class_weights[targets * is_counted] * is_counted
