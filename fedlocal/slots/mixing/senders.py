"""The mean of sparse updates over the clients that sent each value, and not over all clients."""

from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from fedlocal.slots.guarantees import Guarantee, Round
from fedlocal.slots.mixing.base import WeightedMean
from fedlocal.vectors.trees import Tree, weighted_mean

MeanOver = Literal["clients", "senders"]


@dataclass(frozen=True)
class MeanOverSenders(WeightedMean):
    """Aggregation of sparse updates that averages each coordinate over the clients that sent it.

    A client counts as having sent a coordinate if its update is nonzero there.
    """

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also `PLAIN_MEAN` and `AVERAGING_SERVER`."""
        return super().breaks | {Guarantee.PLAIN_MEAN, Guarantee.AVERAGING_SERVER}

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        return average_over_senders(received, info.weights).unsqueeze(0), state


def average_over_senders(rows: Tensor, weights: Tensor) -> Tensor:
    """Average sparse client updates, counting in each coordinate only the nonzero values.

    `rows` [S, P] are the updates of S clients, and `weights` [S] their aggregation weights. The
    result [P] is 0 in the coordinates for which no client sent a nonzero value.

    >>> average_over_senders(torch.tensor([[1.0, 4.0, 0.0], [3.0, 0.0, 0.0]]), torch.ones(2) / 2)
    tensor([2., 4., 0.])
    """
    shares = weighted_mean((rows != 0).to(rows.dtype), weights)
    return weighted_mean(rows, weights) / torch.where(shares > 0, shares, 1.0)


def check_mean_over(mean_over: str) -> None:
    """Raise ValueError unless the option `mean_over` is "clients" or "senders".

    The option chooses whether a coordinate of sparse updates is averaged over all clients of the
    round, or only over those that sent a nonzero value for it.
    """
    if mean_over not in ("clients", "senders"):
        raise ValueError(f"mean_over must be clients or senders, got {mean_over!r}")
