"""Corrections that move the model after the step of the client optimizer."""

from torch import Tensor

from fedlocal.slots.capabilities import CorrectsAfterStep
from fedlocal.slots.correction.base import Correction
from fedlocal.slots.correction.chain import Chain
from fedlocal.slots.inner.base import InnerOptimiser, descend
from fedlocal.vectors.trees import Tree


def has_post_step_shift(correction: Correction) -> bool:
    """Return whether the correction, or one in its chain, moves the model after each step."""
    parts = correction.parts if isinstance(correction, Chain) else (correction,)
    return any(isinstance(part, CorrectsAfterStep) for part in parts)


def shift_model(
    correction: Correction, x: Tensor, state: Tree, control: Tree, lr: Tensor
) -> Tensor:
    """Apply each `CorrectsAfterStep` shift in a correction to the model x [P]; return the model."""
    if isinstance(correction, CorrectsAfterStep):
        return descend(x, correction.compute_shift(state, control), lr)
    if isinstance(correction, Chain):
        for i, part in enumerate(correction.parts):
            x = shift_model(part, x, state and state[i], control and control[i], lr)
    return x


def compute_step_lengths(optimizer: InnerOptimiser, correction: Correction, lrs: Tensor) -> Tensor:
    """Return how far a constant correction of 1 moves the model in each step, [H].

    `optimizer` is the client optimizer, and `lrs` are the learning rates of the round, [H].
    """
    return lrs if has_post_step_shift(correction) else optimizer.effective(lrs)
