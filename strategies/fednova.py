"""FedNova: normalized averaging, so that clients with more local steps do not get more weight.

Each client's update is divided by the distance that its local steps would move along a constant
gradient. The server multiplies the mean of these normalized updates by the cohort's mean distance.
This removes the bias that unequal numbers of local steps cause.

    Wang, Liu, Liang, Joshi, Poor. Tackling the Objective Inconsistency Problem in Heterogeneous
    Federated Optimization. 2020. https://arxiv.org/abs/2007.07481

Paper symbol -> name here: |a_i|_1 -> reach, tau_i -> info.steps, p_i -> weights, rho -> momentum,
eta -> rates, alpha = eta mu -> pull, the server's gamma -> server_momentum.

tau_eff is the mean of |a_i|_1 computed without the proximal term. As in the authors' code, tau_eff
is sum p_i tau_i for SGD with or without the proximal term, and sum p_i |a_i|_1 for SGD with
momentum.

Differences from the authors' code:

- With both momentum and the proximal term, |a_i|_1 follows the exact recursion of the local steps.
  The authors' code adds up two recursions, and uses sum p_i tau_i for tau_eff.
- The server computes |a_i|_1 from the number of local steps, so the clients upload only their
  models.

`form="flower"` follows Flower's FedNova baseline, which divides the weights p_i / |a_i|_1 by their
sum in place of multiplying them by tau_eff. Its step has the same direction, and is shorter if the
clients take unequal numbers of steps.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, ReadsSums, Round
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.correction.regularizers import Proximal
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.outer import SlowMomentum
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.rows import QuotientWeights
from fedlocal.vectors.trees import Tree, is_absent


@dataclass(frozen=True)
class NormalisedMean(WeightedMean, ReadsSums, Elementwise):
    """FedNova's aggregation rule, which normalizes each update by the client's local work.

    This keeps clients with more local steps from dominating. The result is the weighted mean of the
    normalized updates, times the clients' mean local work.

    A client's local work (`Round.lengths`) is the distance that its steps would move along a
    constant gradient of 1. For plain SGD, this is the sum of the steps' learning rates. It is exact
    under any schedule, except that with the proximal term the round's mean learning rate is used.

    Attributes:
        momentum: Momentum of the local steps, whose state is reset every round.
        mu: Weight of the proximal term.
        nesterov: Whether the local steps use Nesterov momentum.
    """

    momentum: float = 0.0
    mu: float = 0.0
    nesterov: bool = False
    batched_fields: ClassVar[tuple[str, ...]] = ("momentum", "mu")

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also require linear steps and a reset optimizer state, which determine local work."""
        return super().requires | {Guarantee.LINEAR_STEPS, Guarantee.FRESH_BUFFERS}

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also break `PLAIN_MEAN`: updates are rescaled before they are averaged."""
        return super().breaks | {Guarantee.PLAIN_MEAN}

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        return (self._normalize_weights(info).weights,)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        move = self._normalize_weights(info).sum(received) * (info.weights @ info.step_sums)
        return move.unsqueeze(0), state

    def _normalize_weights(self, info: Round) -> QuotientWeights:
        """Return the aggregation weights, each divided by its client's local work."""
        lengths = info.lengths
        if is_absent(lengths):
            rates = info.step_sums / self.reach(info.steps, torch.zeros_like(info.steps))
            lengths = rates * self.reach(info.steps, self.mu * rates)
        # A client whose steps have size 0 has not moved.
        return QuotientWeights.from_divisors(info.weights, torch.where(lengths > 0, lengths, 1.0))

    def reach(self, steps: Tensor, pull: Tensor) -> Tensor:
        """Compute |a_i|_1, [S], the distance of local steps along a constant gradient of 1.

        Args:
            steps: Each client's number of local steps, at learning rate 1, [S].
            pull: Factor of the proximal term, eta mu, [S].
        """
        distance = velocity = torch.zeros_like(steps)
        for step in range(int(steps.max())):
            grad = 1 - pull * distance
            velocity = self.momentum * velocity + grad
            direction = grad + self.momentum * velocity if self.nesterov else velocity
            distance = distance + torch.where(step < steps, direction, 0.0)
        return distance


@dataclass(frozen=True)
class ConvexNormalizedMean(NormalisedMean, ReadsSums, Elementwise):
    """Flower's variant of FedNova, a convex combination of the clients' updates.

    Each client's weight is divided by its local work, and the results are scaled to sum to 1.

    Local work is the distance that the client's steps would move along a constant gradient of 1;
    for plain SGD, the sum of the steps' learning rates.
    """

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        weights = self._normalize_weights(info).weights
        return QuotientWeights(weights, weights.sum()).sum(received).unsqueeze(0), state


def fednova(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    epochs: float | None = None,
    momentum: float = 0.0,
    mu: float = 0.0,
    server_momentum: float = 0.0,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
    nesterov: bool = False,
    form: Literal["paper", "flower"] = "paper",
) -> Strategy:
    """Return FedNova, which normalizes each client's update by its amount of local work.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        mu: Weight of the proximal term in the clients' loss, as in FedProx; 0 disables it.
        server_momentum: Momentum of the server, in [0, 1).
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        nesterov: Whether the clients use Nesterov momentum.
        form: The server's step. "paper" multiplies the mean normalized update by the mean amount of
            local work. "flower" scales the weights of the updates so that they sum to 1.
    """
    if form not in ("paper", "flower"):
        raise ValueError(f"form must be paper or flower, got {form!r}")
    mixing_class = NormalisedMean if form == "paper" else ConvexNormalizedMean
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        correction=Proximal(mu),
        period=period_of(period, epochs),
        mixing=mixing_class(weights, momentum, mu, nesterov),
        outer=SlowMomentum(1.0, server_momentum),
    )
