"""Centered clipping: clip each update's distance from the previous round's aggregate.

    Karimireddy, He, Jaggi. Learning from History for Byzantine Robust Optimization. 2021.
    https://arxiv.org/abs/2012.10333

Paper symbol -> name here: v -> centre, tau -> tau, m_i -> a client's change divided by its sum of
learning rates. This is the server's half. The clients' half is momentum, kept between rounds, as in
`local_sgd` with momentum=0.9; without it a Byzantine client can hide in the noise of the
others' mini-batches. With one local step per round, the two halves are the paper's algorithm. With
more steps, m_i is the mean direction of the round. Momentum b makes updates up to 1 / (1 - b) times
as long, and the authors multiply tau by that factor as well.
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.component import Round
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.slots.mixing.robust.statistics import compute_distances
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.trees import weighted_mean


class ClippingCenter(NamedTuple):
    """State of `CenteredClipping`: the point around which the next round's updates are clipped.

    Attributes:
        centre: v, the previous round's aggregated update, [P]. It is divided by the clients' mean
            sum of learning rates over their local steps, so it has the scale of a gradient.
    """

    centre: Tensor


@dataclass(frozen=True)
class CenteredClipping(RobustRule):
    """Robust aggregation that clips each client update's distance from a center, then averages.

    The center v starts at the previous round's aggregate. With the client updates m_i, each
    iteration sets v <- v + mean of (m_i - v) min(1, tau / |m_i - v|).

    Attributes:
        f: Expected number of Byzantine clients per round. The rule itself does not use it: `f` is
            checked against the number that the rule tolerates, and passed to the steps in `before`.
            None uses the largest tolerated number.
        tau: Clipping radius around v, in units of a gradient: it is multiplied by the clients' mean
            sum of learning rates in the round. A very large radius gives the mean.
        iterations: Number of iterations.
        weights: Client weights: "uniform", or "examples" for the example counts that clients
            report.
        before: Pre-aggregation steps, such as `Bucketing(3)`.
    """

    tau: float = 10.0
    iterations: int = 3

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("tau", self.tau, above=0)
        check_integer("iterations", self.iterations, 1)

    def most(self, rows: int) -> int:
        return (rows - 1) // 2

    def init(self, x: Tensor, num_clients: int) -> ClippingCenter:
        return ClippingCenter(torch.zeros_like(x))

    def rule(
        self, state: ClippingCenter, changes: Tensor, info: Round
    ) -> tuple[Tensor, ClippingCenter]:
        mean_step_sum = info.step_sums.mean()
        scale = torch.where(mean_step_sum > 0, mean_step_sum, 1.0)
        center = state.centre * scale
        for _ in range(self.iterations):
            clip_factors = (self.tau * scale / compute_distances(center, changes)).clamp(max=1.0)
            weights = info.weights * clip_factors
            center = (1 - weights.sum()) * center + weighted_mean(changes, weights)
        return center, ClippingCenter(center / scale)
