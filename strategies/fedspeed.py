"""FedSpeed: sharpness-aware (SAM) local steps with a bias-corrected proximal term.

The proximal term keeps the clients' models close together over many local steps. A correction term
on each client cancels the bias that the proximal term causes when the clients' optima differ. Each
step uses a weighted mean of the plain gradient and the gradient at the SAM-perturbed point.

    Sun, Shen, Huang, Ding, Tao. FedSpeed: Larger Local Interval, Less Communication Round, and
    Higher Generalization Accuracy. 2023. https://arxiv.org/abs/2302.10429

Paper symbol -> name here: 1 / lambda -> alpha (as in FedDyn), alpha -> share, rho -> rho.

The proximal term, the correction term and the server's step are the same as in FedDyn, so with
rho = 0 the method is `feddyn`. The server adds the mean of all clients' correction terms, as in the
authors' code.
"""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from fedlocal.slots import Period, Rate, View
from fedlocal.slots.correction import SharpnessAware, with_decay
from fedlocal.slots.correction.chain import adapt_to_weights
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree

from .feddyn import CorrectedMean, DynamicRegulariser


@dataclass(frozen=True)
class PartlySharpnessAware(SharpnessAware):
    """A gradient correction that blends the plain gradient with the sharpness-aware gradient.

    A local step follows (1 - share) g + share g', where g is the gradient at the model, and g' is
    the gradient at the SAM-perturbed model.
    """

    share: float = 1.0
    batched_fields: ClassVar[tuple[str, ...]] = ("rho", "share")

    def __post_init__(self) -> None:
        """Raise ValueError unless rho >= 0 and 0 <= share <= 1."""
        super().__post_init__()
        check_number(
            "share", self.share, "; 1 uses only the gradient at the perturbed point", least=0
        )
        if self.share > 1:
            raise ValueError(f"share must be at most 1, got {self.share}")

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        return torch.lerp(grad, super().correct(grad, x, state, view), self.share)


def fedspeed(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    rho: float = 0.1,
    alpha: float = 0.1,
    share: float = 1.0,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Build FedSpeed: sharpness-aware (SAM) local steps with FedDyn's corrected proximal term.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        rho: Radius of the SAM perturbation, >= 0. 0 gives FedDyn.
        alpha: Weight of the proximal term, > 0. It is 1 / lambda in the paper.
        share: Weight of the gradient at the perturbed point, in [0, 1]. The plain gradient has the
            weight 1 - `share`.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients, applied as an L2 term of the loss.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    sam = PartlySharpnessAware(rho, share)
    regularizer = adapt_to_weights(DynamicRegulariser(alpha), weights)
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov),
        correction=with_decay(weight_decay, sam, regularizer),
        period=period_of(period),
        mixing=WeightedMean(weights),
        outer=CorrectedMean(),
    )
