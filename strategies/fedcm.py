"""FedCM: client-level momentum, which adds the server's last update direction to each local step.

Every local step follows a weighted mean of the client's gradient and the direction of the server's
last step. All clients share that direction, which reduces client drift, and no client keeps any
state.

    Xu, Wang, Wang, Yao. FedCM: Federated Learning with Client-level Momentum. 2021.
    https://arxiv.org/abs/2106.10874

Paper symbol -> name here: alpha -> alpha, Delta_t -> direction, eta_l -> lr.

The server takes the mean of the clients' models, which corresponds to the paper's eta_g = K eta_l
for K local steps. Weight decay is part of every gradient, and therefore also of the server's
direction. If weight decay were added after the weighted mean, it would count 1 / alpha times.
`momentum` is an additional momentum of the clients' SGD.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Correction, Guarantee, Period, Rate, ReadsSums, Round, View
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.correction import with_decay
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.rows import QuotientWeights
from fedlocal.vectors.trees import Tree


class ServerDirection(NamedTuple):
    """The server's last update direction, which FedCM broadcasts with the model.

    Attributes:
        direction: Delta, the mean of the last round's negated client updates, each divided by the
            sum of the client's local learning rates, [P].
    """

    direction: Tensor


@dataclass(frozen=True)
class ClientLevelMomentum(Correction, ReadsSums, Elementwise):
    """A gradient correction that blends each gradient with the server's last update direction.

    A local step follows alpha g + (1 - alpha) Delta, where g is the gradient, and Delta is the
    clients' mean step direction in the last round.
    """

    alpha: float
    batched_fields: ClassVar[tuple[str, ...]] = ("alpha",)

    def __post_init__(self) -> None:
        """Raise ValueError unless 0 < alpha <= 1."""
        check_number("alpha", self.alpha, "; the paper uses 0.1, and 1 is plain SGD", above=0)
        if self.alpha > 1:
            raise ValueError(f"alpha must be at most 1, got {self.alpha}; 1 is plain SGD")

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require the guarantees under which an update reveals the mean step direction."""
        return super().requires | {Guarantee.LINEAR_STEPS, Guarantee.FRESH_BUFFERS}

    def control(self, x: Tensor) -> ServerDirection:
        return ServerDirection(torch.zeros_like(x))

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        return self.alpha * grad + (1 - self.alpha) * view.control.direction

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        return (QuotientWeights.from_divisors(info.weights, info.step_sums).weights,)

    def combine(
        self, control: ServerDirection, reports: Tree, received: Tensor, info: Round
    ) -> ServerDirection:
        # A client with learning rate 0 reveals no direction, so it repeats the last direction.
        idle_weight = torch.where(info.step_sums > 0, 0.0, info.weights).sum()
        per_step = QuotientWeights.from_divisors(info.weights, info.step_sums).sum(received)
        return ServerDirection(idle_weight * control.direction - per_step)


def fedcm(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    alpha: float = 0.1,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedCM, whose local steps combine the gradient with the server's last direction.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        alpha: Weight of the client's gradient in a local step, in (0, 1]. The server's direction
            has the weight 1 - alpha. With 1, the method is FedAvg.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero. It
            applies in addition to the server's direction.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients. It is added to the gradient before the gradient
            is combined with the server's direction.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov),
        correction=with_decay(weight_decay, ClientLevelMomentum(alpha)),
        period=period_of(period, epochs),
        mixing=WeightedMean(weights),
    )
