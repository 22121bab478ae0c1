"""Agnostic federated learning (AFL): minimize the loss on the worst-case mixture of the clients.

The server aggregates the clients' updates with the weights lambda. Each client reports its loss on
the global model that it receives, and after every round the server raises the weights of the
clients with a high loss.

    Mohri, Sivek, Suresh. Agnostic Federated Learning. 2019. https://arxiv.org/abs/1902.00146

Paper symbol -> name here: lambda -> `MixtureState.weights`, gamma_lambda -> gamma, gamma_w -> lr.

With one local step per round, this is the paper's algorithm. With gamma = 0, the weights stay
equal.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Mixing, Period, Rate, ReadsSums, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import weighted_mean

Ascent = Literal["projected", "exponentiated"]


class MixtureState(NamedTuple):
    """Server state of `WorstMixture`: the learned aggregation weights.

    Attributes:
        weights: The clients' mixture weights lambda, which sum to 1, [K].
    """

    weights: Tensor


@dataclass(frozen=True)
class WorstMixture(Mixing, ReadsSums):
    """Aggregation by a weighted mean whose weights grow with the clients' losses F.

    Attributes:
        gamma: Learning rate of the aggregation weights lambda.
        ascent: "projected" projects lambda + gamma F onto the probability simplex, and needs every
            client in every round. "exponentiated" multiplies lambda by exp(gamma F); clients that
            do not take part keep their weights, and the others share the rest.
    """

    gamma: float
    ascent: Ascent
    reads_losses: ClassVar[bool] = True
    batched_fields: ClassVar[tuple[str, ...]] = ("gamma",)

    def __post_init__(self) -> None:
        """Raise ValueError for a negative gamma or an unknown ascent."""
        check_number("gamma", self.gamma, "; 0 leaves the weights equal", least=0)
        if self.ascent not in ("projected", "exponentiated"):
            raise ValueError(f"ascent must be projected or exponentiated, got {self.ascent!r}")

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also require updates that are relative to the global model, and honest losses.

        Projected ascent requires full participation as well.
        """
        needed = {Guarantee.FRESH_PUBLIC_COPY, Guarantee.HONEST_REPORTS}
        if self.ascent == "projected":
            needed.add(Guarantee.FULL_PARTICIPATION)
        return super().requires | needed

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Break `PLAIN_MEAN`: the aggregate is not the plain mean of the updates."""
        return frozenset({Guarantee.PLAIN_MEAN})

    def init(self, x: Tensor, num_clients: int) -> MixtureState:
        return MixtureState(x.new_full((num_clients,), 1 / num_clients))

    def sum_weights(self, state: MixtureState, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        return (_normalize_weights(state.weights[clients]),)

    def mix(
        self, state: MixtureState, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, MixtureState]:
        old_weights = state.weights[clients]
        gain = self.gamma * info.losses
        if self.ascent == "projected":
            new_weights = project_onto_simplex(old_weights + gain)
        else:
            new_weights = old_weights.sum() * _normalize_weights(
                old_weights * torch.exp(gain - gain.max())
            )
        weights = state.weights.index_copy(0, clients, new_weights)
        return weighted_mean(received, _normalize_weights(old_weights)).unsqueeze(0), MixtureState(
            weights
        )


def _normalize_weights(weights: Tensor) -> Tensor:
    """Return the weights [S] normalized to sum to 1; zeros if all weights are zero."""
    return weights / weights.sum().clamp(min=torch.finfo(weights.dtype).tiny)


def project_onto_simplex(point: Tensor) -> Tensor:
    """Project a point [K] onto the probability simplex: entries at least 0 that sum to 1.

    Reference: Duchi, Shalev-Shwartz, Singer, Chandra. 2008. https://doi.org/10.1145/1390156.1390191

    >>> project_onto_simplex(torch.tensor([2.5, 0.5]))
    tensor([1., 0.])
    """
    descending = point.sort(descending=True).values
    ranks = torch.arange(1, len(point) + 1, device=point.device)
    excess = (descending.cumsum(0) - 1) / ranks
    support_size = (descending > excess).sum()
    return (point - excess[support_size - 1]).clamp(min=0)


def afl(
    lr: float | Rate = 0.1,
    period: int | Period = 1,
    gamma: float = 0.1,
    ascent: Ascent = "projected",
    epochs: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return agnostic federated learning, which gives more weight to clients with a high loss.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them. The paper takes one step.
        gamma: Learning rate of the aggregation weights, at least 0. With 0, the weights stay equal.
        ascent: Update rule of the aggregation weights. "projected" is projected gradient ascent,
            and needs every client in every round. "exponentiated" multiplies each weight by
            exp(gamma loss) and renormalizes, and allows partial participation.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=WorstMixture(gamma, ascent),
    )
