"""Corrections that move the model after the step of the client optimizer."""

from torch import Tensor

from fedlocal.slots.capabilities import CorrectsAfterStep
from fedlocal.slots.correction.base import Correction
from fedlocal.slots.correction.chain import Chain
from fedlocal.slots.inner.base import InnerOptimiser, descend
from fedlocal.vectors.trees import Tree


def has_post_step_shift(correction: Correction) -> bool:
    """Return whether the correction, or a part of its chain, is a `CorrectsAfterStep`."""
    parts = correction.parts if isinstance(correction, Chain) else (correction,)
    return any(isinstance(part, CorrectsAfterStep) for part in parts)


def shift_model(
    correction: Correction, x: Tensor, state: Tree, control: Tree, lr: Tensor
) -> Tensor:
    """Return the model x [P] after the shifts of a correction or of the parts of its chain."""
    if isinstance(correction, CorrectsAfterStep):
        return descend(x, correction.compute_shift(state, control), lr)
    for at, part in enumerate(correction.parts if isinstance(correction, Chain) else ()):
        x = shift_model(part, x, state and state[at], control and control[at], lr)
    return x


def compute_step_lengths(inner: InnerOptimiser, correction: Correction, rates: Tensor) -> Tensor:
    """Return how far a constant correction of 1 moves the model in each step, [H]."""
    return rates if has_post_step_shift(correction) else inner.effective(rates)
