"""Targets with a value for each pixel, which an augmentation must move with their images."""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fedlocal.data.target_check import iterate_target_blocks
from fedlocal.objective.accuracy import get_ignore_index, unwrap_partial
from fedlocal.objective.augment import Augment, DenseTargets, MovesTargets, NoAugment
from fedlocal.objective.class_criteria import TORCH_IGNORE_INDEX
from fedlocal.objective.context_argument import takes_context
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.opt_in import find_method_owner_with_mixin
from fedlocal.utils.run_warnings import warn


def detect_per_pixel_targets(
    augment: Augment, image_shape: torch.Size, y: Tensor, loss: Any
) -> DenseTargets | None:
    """Detect per-pixel targets, such as masks, that must be augmented together with their images.

    A warning is given if the targets look like images but cannot be transformed with them.

    Args:
        augment: The run's augmentation.
        image_shape: The shape of one input, [C, H, W].
        y: All targets, [n, ...].
        loss: The loss, whose ignored target value serves to pad the targets.

    Returns:
        How to interpolate and pad the targets, or None if the augmentation leaves them unchanged.
    """
    if augment == NoAugment() or len(image_shape) != 3 or y.dim() < 3 or 1 in y.shape[-2:]:
        return None
    problem = (
        f"augment={augment} changes the images and leaves their targets {[*y.shape[1:]]} in place"
    )
    if find_method_owner_with_mixin(augment, "apply", MovesTargets) is None:
        advice = "if the augmentation moves pixels, add fedlocal.MovesTargets to its bases"
        warn(f"{problem}; {advice}", stacklevel=5)
    elif y.dim() > 4 or y.shape[-2:] != image_shape[1:]:
        refuse_deviation(
            "unmoved_targets",
            f"{problem}; only targets [H, W] or [C, H, W] of the images' size {[*image_shape[1:]]}"
            " move with their images",
        )
    else:
        are_masks = _are_whole_numbers(y)
        ignored = None if y.is_floating_point() else _find_ignore_index(loss)
        return DenseTargets(are_masks, ignored)
    return None


def _are_whole_numbers(y: Tensor) -> bool:
    """Return whether all targets are whole numbers, as in segmentation masks."""
    return not y.is_floating_point() or all(
        block.equal(block.round()) for block in iterate_target_blocks(y)
    )


def _find_ignore_index(loss: Any) -> int | None:
    """Return the target value that a loss is known to ignore, or None.

    This is the loss's `ignore_index`, by default -100 for torch's cross-entropy and NLL functions.
    For a loss that takes a `LossContext`, the result is always None.
    """
    if takes_context(loss):
        return None
    is_torchs = unwrap_partial(loss) in (F.cross_entropy, F.nll_loss)
    return (
        TORCH_IGNORE_INDEX
        if is_torchs and get_ignore_index(loss) is None
        else get_ignore_index(loss)
    )
