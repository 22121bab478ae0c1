"""FedLin: every local gradient is corrected by the gradients at the start of the round.

Clients first exchange their full gradients at the server's model. Local steps then go along the
mean gradient and the client's own change of gradient since, so that on a quadratic loss with equal
curvature they are steps of gradient descent on the mean loss.

    Mitra, Jaafar, Pappas, Hassani. Linear Convergence in Federated Learning: Tackling Client
    Heterogeneity and Sparse Gradients. 2021. https://arxiv.org/abs/2102.07053

Paper symbol -> name here: grad f_i(x_t) -> state, g_t -> mean, eta_i -> lr.
Differences from the paper: local steps may take mini-batches. All clients have the same step size,
which the paper divides by their numbers of steps. Its compression of gradients is left out. A round
has two exchanges: model down, gradients up; then model and mean gradient down, changes up.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Correction, Period, Rate, ReadsSums, View
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree, weighted_mean


class MeanGradient(NamedTuple):
    """What the server broadcasts.

    mean: Mean of the cohort's full gradients at the start of the round, [P].
    """

    mean: Tensor


@dataclass(frozen=True)
class GradientsAtStart(Correction, ReadsSums):
    """Step along g - g_i + their mean, with g_i the full gradient at the start of the round."""

    reads_all_data: ClassVar[bool] = True
    needs_gradient_exchange: ClassVar[bool] = True

    def control(self, x: Tensor) -> MeanGradient:
        return MeanGradient(torch.zeros_like(x))

    def combine_gradients(
        self, control: MeanGradient, gradients: Tensor, weights: Tensor
    ) -> MeanGradient:
        return MeanGradient(weighted_mean(gradients, weights))

    def begin(self, state: Tree, start: Tensor, control: MeanGradient, full_gradient: Tree) -> Tree:
        return full_gradient

    def correct(self, grad: Tensor, x: Tensor, state: Tensor, view: View) -> Tensor:
        return grad - state + view.control.mean

    def end(
        self,
        state: Tree,
        start: Tensor,
        public_copy: Tensor,
        step_sum: Tensor,
        control: MeanGradient,
    ) -> tuple[Tree, Tree]:
        # A client keeps nothing between rounds.
        return (), ()


def fedlin(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    weights: Weights = "examples",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedLin with `period` local steps per round."""
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        correction=GradientsAtStart(),
        period=period_of(period),
        mixing=WeightedMean(weights),
    )
