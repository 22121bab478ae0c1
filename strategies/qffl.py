"""q-FFL: fair federated learning that gives clients with a high loss more weight.

The aim is an accuracy that varies less between clients. q-FFL minimizes the sum of F_k^(q+1) / (q +
1) over the clients, where F_k is the loss of client k. Each client reports its loss F_k at the
global model that it receives, and the server weights the client's update by F_k^q (q-FedAvg). The
server derives the size of its step from the losses and the updates.

    Li, Sanjabi, Beirami, Smith. Fair Resource Allocation in Federated Learning. 2020.
    https://arxiv.org/abs/1905.10497 (algorithm 2)

Paper symbol -> name here: q -> q, L -> 1 / lr, F_k(w^t) -> `Round.losses`, Delta w_k -> -received.

With q = 0 the method is FedAvg with uniform weights. With a large q, only the clients with the
highest losses determine the step.
"""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Mixing, Period, Rate, ReadsSums, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import Tree, weighted_mean

# Added to each loss, as the authors do: a power of 0 may be infinite.
LOSS_EPSILON = 1e-10


@dataclass(frozen=True)
class FairMean(Mixing, ReadsSums):
    """The q-FedAvg aggregation rule, which gives clients with a high loss more weight.

    With each client's loss F and update d, the global model moves by
    sum(F^q d) / sum(F^q + q F^(q - 1) |d|^2 / lr), where both sums are over the cohort.
    """

    q: float
    reads_losses: ClassVar[bool] = True
    batched_fields: ClassVar[tuple[str, ...]] = ("q",)

    def __post_init__(self) -> None:
        """Raise ValueError if q is negative."""
        check_number("q", self.q, "; the paper tries 0.001 to 5", least=0)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require synchronous rounds, updates relative to the global model, and honest losses."""
        return super().requires | {Guarantee.FRESH_PUBLIC_COPY, Guarantee.HONEST_REPORTS}

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Break `PLAIN_MEAN`: the aggregate is not the plain mean of the updates."""
        return frozenset({Guarantee.PLAIN_MEAN})

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        return (self._compute_loss_weights(info.losses + LOSS_EPSILON),)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        losses = info.losses + LOSS_EPSILON
        powers = self._compute_loss_weights(losses)
        # At learning rate 0 no client has moved.
        squared_norms = torch.where(info.lr > 0, l2_norm(received).square() / info.lr, 0.0)
        total = (powers * (1 + self.q * squared_norms / losses)).sum()
        return (weighted_mean(received, powers) / total).unsqueeze(0), state

    def _compute_loss_weights(self, losses: Tensor) -> Tensor:
        """Return the aggregation weights loss^q, [S], up to a common factor."""
        # Divide by the largest loss to avoid overflow; this factor cancels in `mix`.
        return (losses / losses.max()) ** self.q


def qffl(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    q: float = 1.0,
    epochs: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build q-FedAvg, the q-FFL algorithm that gives clients with a high loss more weight.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        q: Fairness exponent, >= 0: a client's update is weighted by its loss to the power `q`. 0
            gives FedAvg with uniform weights. The paper tries 0.001 to 5 for each dataset.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=FairMean(q),
    )
