"""FedACG: clients start from a lookahead of the global model and are regularized toward it.

The server broadcasts theta + lambda m, which is one momentum step ahead of its model theta. Every
local step therefore benefits from the server's momentum, although no second vector is communicated
and the clients keep no state.

    Kim, Kim, Han. Communication-Efficient Federated Learning with Accelerated Client Gradient.
    2024. https://arxiv.org/abs/2201.03172

Paper symbol -> name here: lambda -> server_momentum, beta -> mu (as in FedProx), m -> velocity,
theta + lambda m -> anchor (the broadcast model).

The server evaluates theta. The clients hold the broadcast model, and evaluate that model on their
own examples. The defaults are those of the authors' code, whose proximal weight corresponds to mu /
2. Running statistics, such as those of batch normalization, are averaged without momentum.
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, ReadsSums, Round
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.correction import Proximal
from fedlocal.slots.inner.sgd import check_momentum, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.outer.base import RoundMomentum
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import weighted_mean


class ServerMomentum(NamedTuple):
    """The momentum with which FedACG's server extrapolates the model that it broadcasts.

    Attributes:
        velocity: Momentum buffer m: the last change of the server's model theta, [P].
    """

    velocity: RoundMomentum


@dataclass(frozen=True)
class MeanAhead(WeightedMean, ReadsSums, Elementwise):
    """An aggregation rule that broadcasts the mean model plus a lookahead along its momentum.

    The cohort's models are averaged into theta. Clients start from theta + server_momentum m, where
    m is the last change of theta.
    """

    server_momentum: float = 0.85

    def __post_init__(self) -> None:
        """Raise ValueError unless 0 <= server_momentum < 1."""
        super().__post_init__()
        check_momentum("server_momentum", self.server_momentum)

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also break `PLAIN_MEAN` and `AVERAGING_SERVER`.

        After a further step of a server optimizer, the mean model theta could not be recovered
        from the broadcast model.
        """
        return super().breaks | {Guarantee.PLAIN_MEAN, Guarantee.AVERAGING_SERVER}

    def init(self, x: Tensor, num_clients: int) -> ServerMomentum:
        return ServerMomentum(torch.zeros_like(x))

    def consensus(self, state: ServerMomentum, anchor: Tensor) -> Tensor:
        return anchor[0] - self.server_momentum * state.velocity

    def mix(
        self, state: ServerMomentum, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, ServerMomentum]:
        change = weighted_mean(received, info.weights)
        velocity = self.server_momentum * state.velocity + info.scale * change
        # The server multiplies the update by `scale`, which must affect only the cohort's term.
        move = change + self.server_momentum / info.scale * velocity
        return move.unsqueeze(0), ServerMomentum(velocity)


def fedacg(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    server_momentum: float = 0.85,
    mu: float = 0.002,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedACG: FedProx whose clients start one server momentum step ahead.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        server_momentum: Momentum of the server, in [0, 1). With 0, the method is FedProx.
        mu: Weight of the proximal term mu / 2 |local model - broadcast model|^2, at least 0.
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
        correction=Proximal(mu),
        period=period_of(period, epochs),
        mixing=MeanAhead(weights, server_momentum),
    )
