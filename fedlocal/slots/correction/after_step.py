"""Corrections that move the model after the step of the client optimizer."""

from torch import Tensor

from fedlocal.slots.capabilities import CorrectsAfterStep
from fedlocal.slots.correction.base import Correction
from fedlocal.slots.correction.chain import Chain, list_corrections
from fedlocal.slots.inner.base import InnerOptimiser, descend
from fedlocal.vectors.trees import Tree


def has_post_step_correction(correction: Correction) -> bool:
    """Return whether the correction changes the model directly after each optimizer step.

    For a `Chain` of corrections, the result is True if any of them does.
    """
    return any(isinstance(part, CorrectsAfterStep) for part in list_corrections(correction))


def apply_post_step_corrections(
    correction: Correction, x: Tensor, state: Tree, control: Tree, lr: Tensor
) -> Tensor:
    """Return the model after the corrections that act after an optimizer step, not on its gradient.

    Each `CorrectsAfterStep` correction subtracts `lr` times its correction vector.

    Args:
        correction: A correction, or a `Chain` of them. Other kinds leave the model unchanged.
        x: The parameters after the optimizer step, [P].
        state: The client's state of the correction.
        control: What the server broadcast for the correction, such as a control variate.
        lr: Learning rate of the step, [].
    """
    if isinstance(correction, CorrectsAfterStep):
        return descend(x, correction.compute_shift(state, control), lr)
    if isinstance(correction, Chain):
        for i, part in enumerate(correction.parts):
            x = apply_post_step_corrections(part, x, state and state[i], control and control[i], lr)
    return x


def compute_effective_correction_lrs(
    optimizer: InnerOptimiser, correction: Correction, lrs: Tensor
) -> Tensor:
    """Return the effective learning rate with which a correction acts in each of a round's steps.

    This is the distance by which a constant correction term of 1 moves the model. It equals the
    steps' learning rates `lrs` if the correction is applied after the optimizer's step; otherwise
    it includes the amplification by the optimizer's momentum.
    """
    return lrs if has_post_step_correction(correction) else optimizer.effective(lrs)
