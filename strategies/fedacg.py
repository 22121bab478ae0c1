"""FedACG: clients start one step of the server's momentum ahead, and are pulled back to there.

The server broadcasts theta + lambda m in place of its model theta. So every local step profits from
the momentum, with neither a second vector on a link nor a state on the clients.

    Kim, Kim, Han. Communication-Efficient Federated Learning with Accelerated Client Gradient.
    2024. https://arxiv.org/abs/2201.03172

Paper symbol -> name here: lambda -> server_momentum, beta -> mu, as in FedProx, m -> velocity,
theta + lambda m -> the anchor. The evaluated model is theta; clients hold, and evaluate on their
own examples, the anchor. The defaults are those of the authors' code, whose proximal weight is
mu / 2. Running statistics are averaged without momentum.
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, ReadsSums, Round
from fedlocal.slots.correction import Proximal
from fedlocal.slots.inner.sgd import check_momentum, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import weighted_mean


class ServerMomentum(NamedTuple):
    """State of `MeanAhead`.

    velocity: m, the last change of theta, [P].
    """

    velocity: Tensor


@dataclass(frozen=True)
class MeanAhead(WeightedMean, ReadsSums):
    """The mean of the cohort's models is theta, and the anchor is theta + server_momentum m."""

    server_momentum: float = 0.85

    def __post_init__(self) -> None:
        """Raise ValueError unless 0 <= server_momentum < 1."""
        super().__post_init__()
        check_momentum("server_momentum", self.server_momentum)

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Return the averaging server, too: after another outer step theta would be unknown."""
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
        # The server multiplies the move by `scale`, which is for the cohort's part alone.
        move = change + self.server_momentum / info.scale * velocity
        return move.unsqueeze(0), ServerMomentum(velocity)


def fedacg(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    server_momentum: float = 0.85,
    mu: float = 0.002,
    epochs: float | None = None,
    weights: Weights = "uniform",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedACG with `period` local steps, or `epochs` passes over each client's own data.

    `server_momentum` is in [0, 1), and 0 is FedProx. `mu` >= 0 is the weight of the proximal term.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        correction=Proximal(mu),
        period=period_of(period, epochs),
        mixing=MeanAhead(weights, server_momentum),
    )
