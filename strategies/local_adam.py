"""Local Adam: clients take local Adam steps, and Adam's moments are averaged with the models.

All clients start a round with the same model and the same first and second moments. A message is
therefore three times as large as in local SGD.

    Cheng, Glasgow. Convergence of Distributed Adaptive Optimization with Local Updates. 2025.
    https://arxiv.org/abs/2409.13155

Paper symbol -> name here: eta -> lr, K -> period, beta_1 and beta_2 -> betas.

The momentum is the first of `betas`, so setting `momentum` or `nesterov` raises an error.

Differences from the paper:

- By default a step is that of `torch.optim.AdamW`, with bias correction and with `eps` outside the
  square root.
- Gradients are clipped only if the run sets `clip_norm`, and then by their norm.
- The default `eps` is the same as in `des_loc`, which needs a larger value than PyTorch's 1e-8.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedlocal.slots import Period, Rate
from fedlocal.slots.inner.adamw import (
    AdamState,
    AdamW,
    DecayedParameters,
    LayeredAdamW,
    restrict_weight_decay,
)
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class UncorrectedAdam(LayeredAdamW):
    """A client optimizer: Adam without bias correction, as in the Local Adam paper.

    A step follows mean / sqrt(square + eps^2), where mean and square are the first and second
    moments.
    """

    def step(self, x: Tensor, direction: Tensor, state: Tree, lr: Tensor) -> tuple[Tensor, Tree]:
        beta1, beta2 = self.betas
        mean = torch.lerp(state.mean, direction, 1 - beta1)
        square = torch.addcmul(beta2 * state.square, direction, direction, value=1 - beta2)
        move = lr * mean / (square + self.eps**2).sqrt()
        return self.after_decay(x, lr) - move, AdamState(mean, square, state.taken + 1)


def local_adam(
    lr: float | Rate = 1e-3,
    period: int | Period = 20,
    betas: tuple[float, float] = (0.9, 0.999),
    eps: float = 1e-4,
    weight_decay: float = 0.0,
    decayed: DecayedParameters = "all",
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    bias_correction: bool = True,
) -> Strategy:
    """Build Local Adam: local Adam steps, with both moments averaged along with the models.

    Args:
        lr: Learning rate of the clients' Adam, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        betas: Decay rates of Adam's first and second moments, each in [0, 1).
        eps: Term added to the square root of the second moment for numerical stability.
        weight_decay: Decoupled weight decay, as in AdamW.
        decayed: Parameters that weight decay applies to: `"all"`, or `"matrices"`, which excludes
            biases and normalization gains.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Must be 0. The clients' momentum is the first of `betas`.
        nesterov: Must be False: the clients use Adam.
        bias_correction: Whether to use Adam's bias correction, as PyTorch does. False uses the
            paper's step, which also moves `eps`, squared, inside the square root.
    """
    reason = "Adam's momentum is the first of betas. Set betas instead"
    reject_unsupported_options("local_adam", reason, momentum=momentum, nesterov=nesterov)
    betas = (betas[0], betas[1])
    if bias_correction:
        inner = restrict_weight_decay(AdamW(lr, "average", betas, eps, weight_decay), decayed)
    else:
        inner = UncorrectedAdam(lr, "average", betas, eps, weight_decay, decayed=decayed)
    return Strategy(inner=inner, period=period_of(period), mixing=WeightedMean(weights))
