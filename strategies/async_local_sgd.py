"""Asynchronous local SGD: clients synchronize with the server without waiting for each other.

A client reads the global model, takes H local steps, adds 1 / K of its update to the current global
model, and reads the global model again. K is the number of clients. A slow client does not delay
the other clients. Its update was computed from a stale model, but counts as much as any other
update: there is no staleness weighting.

    Stich. Local SGD Converges Fast and Communicates Little. 2019.
    https://arxiv.org/abs/1805.09767 (algorithm 2)

Paper symbol -> name here: x-bar -> anchor (the global model), x_{r^k} -> the model that the client
read, H -> period.

Differences from the paper: the paper bounds the delay of reads and writes. Here a read or a write
takes the time that the simulated clock assigns to its message, and the order of arrivals determines
the staleness. The paper's factor 1 / K is `weights="uniform"`; by default, the factor is the
client's share of all examples.
"""

from dataclasses import dataclass

from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, Round, Timing
from fedlocal.slots.capabilities import WeighsExamples
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.base import Weighted
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree, weighted_mean


@dataclass(frozen=True)
class OnArrival(Weighted, WeighsExamples):
    """An asynchronous aggregation rule that adds each update to the global model when it arrives.

    An update counts with its client's share of all weights, which is 1 / K for equal weights. Stale
    updates are not down-weighted.
    """

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require a lossless downlink: each client reads its own version of the global model."""
        return frozenset({Guarantee.LOSSLESS_DOWNLINK})

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        return info.fraction * weighted_mean(received, info.weights).unsqueeze(0), state


def async_local_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Return asynchronous local SGD, in which the server applies each update on arrival.

    One round of the run consists of as many arrivals of updates as there are clients.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per update of a client, or a schedule of them.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(period),
        mixing=OnArrival(weights=weights),
        timing=Timing.ASYNCHRONOUS,
    )
