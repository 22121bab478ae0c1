"""The median and the trimmed mean, coordinate by coordinate.

Yin, Chen, Ramchandran, Bartlett. Byzantine-Robust Distributed Learning: Towards Optimal
Statistical Rates. 2018. https://arxiv.org/abs/1803.01498
"""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from fedlocal.slots.component import Round
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.slots.mixing.robust.statistics import (
    trimmed_mean,
    weighted_median,
)
from fedlocal.utils.machine.device import to_float64
from fedlocal.vectors.trees import Tree

# Maximum fraction of the weight trimmed from each end, which leaves only the median.
MAX_TRIM_FRACTION = 0.5 - 1e-5


@dataclass(frozen=True)
class Median(RobustRule):
    """Robust aggregation by the coordinate-wise weighted median of the client updates.

    If a coordinate has two middle values, they are averaged.

    Attributes:
        f: Expected number of Byzantine clients per round. The rule itself does not use it: `f` is
            checked against the number that the rule tolerates, and passed to the steps in `before`.
            None uses the largest tolerated number.
        weights: Client weights: "uniform", or "examples" for the example counts that clients
            report.
        before: Pre-aggregation steps, such as `Bucketing(3)`.
    """

    coordinatewise: ClassVar[bool] = True

    def most(self, rows: int) -> int:
        return (rows - 1) // 2

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        return weighted_median(changes, info.weights), state


@dataclass(frozen=True)
class TrimmedMean(RobustRule):
    """Robust aggregation: average each coordinate without its f smallest and f largest values.

    With weights, such as those of buckets of unequal size, each side is trimmed by the total weight
    of the f heaviest updates, so that f Byzantine values at one end have no effect. If f is None,
    as much as possible is trimmed, which gives the median.

    Attributes:
        f: Number of Byzantine clients per round to tolerate; None uses the largest possible number.
        weights: Client weights: "uniform", or "examples" for the example counts that clients
            report.
        before: Pre-aggregation steps, such as `Bucketing(3)`.
    """

    coordinatewise: ClassVar[bool] = True

    def most(self, rows: int) -> int:
        return (rows - 1) // 2

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        return self._trim_and_average(changes, info.weights), state

    def rule_of_reports(self, reports: Tensor, info: Round) -> Tensor:
        return self._trim_and_average(reports, info.weights)

    def _trim_and_average(self, rows: Tensor, weights: Tensor) -> Tensor:
        """Return the mean after trimming the weight of the f heaviest rows from each end."""
        shares = to_float64(weights)
        heaviest = shares.topk(self.dishonest(len(rows))).values.sum() / shares.sum()
        return trimmed_mean(rows, weights, min(float(heaviest), MAX_TRIM_FRACTION))
