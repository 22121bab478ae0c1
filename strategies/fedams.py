"""FedAMS: federated optimization with AMSGrad as the server optimizer.

FedAMS is like FedAdam (`fedopt`), but the server scales its step by the largest second moment so
far, so that the effective learning rate of a parameter never grows. That maximum starts at `eps`.

    Wang, Lin, Chen. Communication-Efficient Adaptive Federated Learning. 2022.
    https://arxiv.org/abs/2205.02719

Paper symbol -> name here: eta -> server_lr, eta_l -> lr, beta_1 -> beta1, beta_2 -> beta2,
epsilon -> eps, v hat -> largest.

This is Option 1 of the paper, max stabilization. There is no bias correction, whereas the authors'
code uses Adam's bias correction. `momentum` and `nesterov` apply to the clients, whose momentum
buffers start every round at zero.
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import OuterOptimiser, Period, Rate, Round
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.inner.sgd import check_momentum, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.outer.base import RoundMomentum
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number


class Moments(NamedTuple):
    """State of the server optimizer `AMSGrad`.

    A pseudo-gradient is a negated model update from the clients. The shape [A, P] stands for A
    server models (usually one) of P parameters each.

    Attributes:
        mean: Running first moment of the pseudo-gradients (m_t), [A, P].
        square: Running second moment of the pseudo-gradients (v_t), [A, P].
        largest: Element-wise maximum of eps and all second moments so far, [A, P].
    """

    mean: RoundMomentum
    square: Tensor
    largest: Tensor


@dataclass(frozen=True)
class AMSGrad(OuterOptimiser, Elementwise):
    """The AMSGrad server optimizer, which scales its step by the largest second moment so far.

    With Adam's moments m and v of the mean update, the global model x becomes
    x + server_lr m / sqrt(max(eps, v_1, ..., v_t)).
    """

    server_lr: float
    beta1: float
    beta2: float
    eps: float

    def __post_init__(self) -> None:
        """Raise ValueError for a value outside its range."""
        check_number("server_lr", self.server_lr, above=0)
        check_momentum("beta1", self.beta1)
        check_momentum("beta2", self.beta2)
        check_number("eps", self.eps, "; the authors use 0.001", above=0)

    def init(self, anchor: Tensor) -> Moments:
        zeros = torch.zeros_like(anchor)
        return Moments(zeros, zeros, zeros + self.eps)

    def step(self, pseudo_grad: Tensor, state: Moments, info: Round) -> tuple[Tensor, Moments]:
        mean = self.beta1 * state.mean + (1 - self.beta1) * pseudo_grad
        square = self.beta2 * state.square + (1 - self.beta2) * pseudo_grad * pseudo_grad
        largest = torch.maximum(state.largest, square)
        return -self.server_lr * mean / torch.sqrt(largest), Moments(mean, square, largest)


def fedams(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    server_lr: float = 0.1,
    beta1: float = 0.9,
    beta2: float = 0.99,
    eps: float = 1e-3,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedAMS: local SGD on the clients, and AMSGrad on the server.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        server_lr: Learning rate of the server. The authors use server_lr = 1 with lr = 0.01.
        beta1: Decay rate of the server's first moment estimate, in [0, 1).
        beta2: Decay rate of the server's second moment estimate, in [0, 1).
        eps: Lower bound of the second moment in the server's step. That step is therefore at most
            `server_lr` / sqrt(`eps`) times the first moment.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=WeightedMean(weights),
        outer=AMSGrad(server_lr, beta1, beta2, eps),
    )
