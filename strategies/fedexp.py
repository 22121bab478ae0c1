"""FedExP: FedAvg with an adaptive server learning rate that grows as client updates disagree.

Updates that point in different directions nearly cancel, so their mean is a short step. FedExP
extrapolates beyond the mean update by a factor that is computed from the updates themselves, so
there is no server learning rate to tune.

    Jhunjhunwala, Wang, Joshi. FedExP: Speeding Up Federated Averaging via Extrapolation. 2023.
    https://arxiv.org/abs/2301.09604

Paper symbol -> name here: Delta_i -> -received, eta_g -> the factor of `Extrapolation`,
epsilon -> eps.

As in the paper, evaluation uses the mean of the last two global models, because the last model
oscillates. With `weights="examples"`, both means in the factor are weighted.
"""

from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, ReadsSums, Round
from fedlocal.slots.capabilities import ReadsMeanSquare
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import weighted_mean


class PreviousGlobalModel(NamedTuple):
    """The previous global model, which FedExP averages with the current model for evaluation.

    Attributes:
        last: Global model before the last round, [P].
    """

    last: Tensor


@dataclass(frozen=True)
class Extrapolation(WeightedMean, ReadsSums, ReadsMeanSquare):
    """An aggregation rule that extrapolates the mean update when the clients' updates disagree.

    The mean d of the updates d_i is scaled by max(1, mean |d_i|^2 / (2 (|d|^2 + eps))).
    """

    eps: float = 1e-3

    def __post_init__(self) -> None:
        """Raise ValueError unless eps is positive."""
        super().__post_init__()
        check_number("eps", self.eps, "; the paper tries 0.001 to 0.1", above=0)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also require updates that are relative to the global model."""
        return super().requires | {Guarantee.FRESH_PUBLIC_COPY}

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also break `PLAIN_MEAN`: the mean update is extrapolated."""
        return super().breaks | {Guarantee.PLAIN_MEAN}

    @property
    def unstated(self) -> frozenset[Guarantee]:
        """Leave no guarantee undeclared: this rule rejects none of the clients' updates."""
        return frozenset()

    def init(self, x: Tensor, num_clients: int) -> PreviousGlobalModel:
        return PreviousGlobalModel(x)

    def consensus(self, state: PreviousGlobalModel, anchor: Tensor) -> Tensor:
        return (state.last + anchor[0]) / 2

    def mix(
        self,
        state: PreviousGlobalModel,
        anchor: Tensor,
        received: Tensor,
        clients: Tensor,
        info: Round,
    ) -> tuple[Tensor, PreviousGlobalModel]:
        mean = weighted_mean(received, info.weights)
        mean_squared_norm = weighted_mean(l2_norm(received).square(), info.weights)
        factor = mean_squared_norm / (2 * (mean.square().sum() + self.eps))
        return (factor.clamp(min=1) * mean).unsqueeze(0), PreviousGlobalModel(anchor[0])


def fedexp(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    eps: float = 1e-3,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedExP: FedAvg in which the server extrapolates beyond the mean update.

    For the clients' updates d_i and their mean d, the server learning rate is max(1, mean |d_i|^2 /
    (2 (|d|^2 + eps))).

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        eps: Positive term that bounds the server learning rate when the clients' updates cancel.
            The paper tries 0.001 to 0.1.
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
        mixing=Extrapolation(weights, eps),
    )
