"""FedLin: correct client drift with the clients' full gradients at the start of each round.

The clients first exchange their full gradients at the global model. Each local step then follows
the mean of these gradients, plus the change of the client's own gradient since the start of the
round. On quadratic losses with equal curvature, the local steps are therefore steps of gradient
descent on the mean loss.

    Mitra, Jaafar, Pappas, Hassani. Linear Convergence in Federated Learning: Tackling Client
    Heterogeneity and Sparse Gradients. 2021. https://arxiv.org/abs/2102.07053

Paper symbol -> name here: grad f_i(x_t) -> state, g_t -> mean, eta_i -> lr.

Differences from the paper:

- The local steps may use mini-batches.
- All clients have the same learning rate, whereas the paper divides it by each client's number of
  local steps.
- The paper's gradient compression is not implemented.
- A round has two exchanges. First the server sends the model, and the clients return their
  gradients. Then the server sends the model and the mean gradient, and the clients return their
  updates.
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
    """The mean gradient that FedLin's server broadcasts before the local steps.

    Attributes:
        mean: Mean of the cohort's full gradients at the start of the round, [P].
    """

    mean: Tensor


@dataclass(frozen=True)
class GradientsAtStart(Correction, ReadsSums):
    """A gradient correction that reduces client drift with full gradients at the global model.

    A local step follows g - g_i + the cohort's mean of the g_i, where g is the mini-batch gradient,
    and g_i is the full gradient of client i at the start of the round.
    """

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
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedLin, which corrects each local gradient for client drift.

    The correction is the mean of the clients' full gradients at the global model minus the client's
    own full gradient. Computing it takes an extra exchange in every round.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        correction=GradientsAtStart(),
        period=period_of(period),
        mixing=WeightedMean(weights),
    )
