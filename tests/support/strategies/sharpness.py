"""The direction of a sharpness-aware step on a quadratic."""

import torch

from fedlocal.slots import View

CURVATURE = torch.tensor([1.0, 10.0], dtype=torch.float64)


def bowl(point):
    """The gradient of (w1^2 + 10 w2^2) / 2."""
    return CURVATURE * point


def direction_at(x, correction):
    x = torch.tensor(x, dtype=torch.float64)
    return correction.correct(bowl(x), x, (), View(x, (), bowl))
