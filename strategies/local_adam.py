"""Local Adam: local steps of Adam, whose two moments are averaged with the models.

All clients begin a round with the same model and the same moments. A message is three times as long
as that of local SGD.

    Cheng, Glasgow. Convergence of Distributed Adaptive Optimization with Local Updates. 2025.
    https://arxiv.org/abs/2409.13155

Paper symbol -> name here: eta -> lr, K -> period, beta_1 and beta_2 -> betas. The momentum is the
first of `betas`, so `momentum` and `nesterov` are refused.

Differences from the paper: by default a step is that of `torch.optim.AdamW`, with bias correction
and with `eps` outside of the root. Gradients are clipped only by the run's `clip_norm`, and by
their norm. The default of `eps` is that of `des_loc`, which needs a larger one than torch's 1e-8.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedlocal.slots import Period, Rate
from fedlocal.slots.inner.adamw import AdamState, AdamW, Decayed, LayeredAdamW, decaying
from fedlocal.slots.inner.sgd import check_without
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class UncorrectedAdam(LayeredAdamW):
    """The paper's step along mean / sqrt(square + eps^2), without bias correction."""

    def step(self, x: Tensor, direction: Tensor, state: Tree, lr: Tensor) -> tuple[Tensor, Tree]:
        first, second = self.betas
        mean = torch.lerp(state.mean, direction, 1 - first)
        square = torch.addcmul(second * state.square, direction, direction, value=1 - second)
        move = lr * mean / (square + self.eps**2).sqrt()
        return self.after_decay(x, lr) - move, AdamState(mean, square, state.taken + 1)


def local_adam(
    lr: float | Rate = 1e-3,
    period: int | Period = 20,
    betas: tuple[float, float] = (0.9, 0.999),
    eps: float = 1e-4,
    weight_decay: float = 0.0,
    decayed: Decayed = "all",
    weights: Weights = "uniform",
    momentum: float = 0.0,
    nesterov: bool = False,
    bias_correction: bool = True,
) -> Strategy:
    """Return Local Adam with `period` local steps per round.

    `betas` are the decay rates of the moments, in [0, 1), and `eps` is added to the root of the
    second. `weight_decay` is decoupled; `decayed="matrices"` keeps it from biases and gains.
    `bias_correction=False` takes the paper's step, which also has `eps` squared inside the root.
    """
    reason = "Adam's is the first of betas. Set that"
    check_without("local_adam", reason, momentum=momentum, nesterov=nesterov)
    settings = lr, "average", (betas[0], betas[1]), eps, weight_decay
    if bias_correction:
        inner = decaying(AdamW(*settings), decayed)
    else:
        inner = UncorrectedAdam(*settings, decayed=decayed)
    return Strategy(inner=inner, period=period_of(period), mixing=WeightedMean(weights))
