"""Krum, Multi-Krum and Bulyan: select the updates that are closest to their neighbors.

Blanchard, El Mhamdi, Guerraoui, Stainer. Machine Learning with Adversaries: Byzantine Tolerant
Gradient Descent. 2017.
https://papers.nips.cc/paper_files/paper/2017/hash/f4b9ec30ad9f68f89b29639786cb62ef-Abstract.html

Bulyan selects updates with Krum, and then averages the values near each coordinate's median.

El Mhamdi, Guerraoui, Rouault. The Hidden Vulnerability of Distributed Learning in Byzantium.
2018. https://proceedings.mlr.press/v80/mhamdi18a.html
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from torch import Tensor

from fedlocal.slots.component import Round
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.slots.mixing.robust.statistics import compute_squared_distances, weighted_median
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.trees import Tree, weighted_mean


@dataclass(frozen=True)
class Krum(RobustRule):
    """Krum, a robust aggregation rule that selects the client update closest to its neighbors.

    Each of the round's S updates is scored by the sum of its squared distances to the S - f - 2
    nearest other updates. The update with the smallest score is the result.

    Attributes:
        f: Number of Byzantine clients per round to tolerate; None uses the largest possible number.
        power: 2 for squared distances, as in the paper; 4 for fourth powers, as in the code that
            produced published results of Krum on non-IID data.
        weights: Client weights: "uniform", or "examples" for the example counts that clients
            report.
        before: Pre-aggregation steps, such as `Bucketing(3)`.
    """

    power: Literal[2, 4] = 2

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.power not in (2, 4):
            raise ValueError(f"power must be 2, as in the paper, or 4, got {self.power!r}")

    def most(self, rows: int) -> int:
        return (rows - 3) // 2

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        return changes[self.scores(changes).argmin()], state

    def scores(self, changes: Tensor) -> Tensor:
        """Return the Krum score [S] of each update [S, P]; a smaller score is better."""
        distances = compute_squared_distances(changes) ** (self.power // 2)
        return _compute_krum_scores(distances, self.dishonest(len(changes)))


@dataclass(frozen=True)
class MultiKrum(Krum):
    """Robust aggregation by the weighted mean of the m updates with the smallest Krum scores.

    A client update's Krum score is the sum of its squared distances to its nearest neighbors.

    Attributes:
        f: Number of Byzantine clients per round to tolerate; None uses the largest possible number.
        power: Power of the distances in the scores, 2 or 4, as in `Krum`.
        m: Number of updates to average; None uses S - f, where S is the number of updates.
        weights: Client weights: "uniform", or "examples" for the example counts that clients
            report.
        before: Pre-aggregation steps, such as `Bucketing(3)`.
    """

    m: int | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.m is not None:
            check_integer("m", self.m, 1, "; it is the number of updates to average")

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        count = self.m or len(changes) - self.dishonest(len(changes))
        chosen = self.scores(changes).argsort(stable=True)[:count].to(changes.device)
        weights = info.weights[chosen]
        return weighted_mean(changes[chosen], weights / weights.sum()), state


@dataclass(frozen=True)
class Bulyan(RobustRule):
    """Bulyan, a robust aggregation rule that follows Krum with a coordinate-wise trimmed mean.

    Krum selects S - 2 f of the round's S client updates. In each coordinate, the S - 4 f selected
    values that are nearest to their median are then averaged.

    Krum runs again on the remaining updates after each selection. Bulyan does not support client
    weights.

    Attributes:
        f: Number of Byzantine clients per round to tolerate; None uses the largest possible number.
        weights: Must be "uniform".
        before: Pre-aggregation steps, such as `Bucketing(3)`.
    """

    coordinatewise: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.weights != "uniform":
            raise ValueError(
                f"Bulyan does not support weights, got weights={self.weights}; use"
                " weights=uniform, or MultiKrum, which does"
            )

    def most(self, rows: int) -> int:
        return (rows - 3) // 4

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        f = self.dishonest(len(changes))
        chosen = changes[self.selected(changes, f)]
        median = weighted_median(chosen, info.weights.new_ones(len(chosen)))
        nearest = (chosen - median).abs().argsort(dim=0, stable=True)
        return chosen.gather(0, nearest[: len(changes) - 4 * f]).mean(0), state

    def selected(self, changes: Tensor, f: int) -> list[int]:
        """Return the indices of the S - 2 f updates that Krum selects, one after another.

        Among the last rows, two often have the same score, namely the distance between them. The
        row with the smaller score among all rows is then selected first.
        """
        distances = compute_squared_distances(changes)
        chosen = list[int]()
        remaining: list[int] = _compute_krum_scores(distances, f).argsort(stable=True).tolist()
        while len(chosen) < len(changes) - 2 * f:
            scores = _compute_krum_scores(distances[remaining][:, remaining], f)
            chosen.append(remaining.pop(int(scores.argmin())))
        return chosen


def _compute_krum_scores(distances: Tensor, num_byzantine: int) -> Tensor:
    """Return the Krum score of each of S client updates, [S]; outliers get large scores.

    The score is the sum of an update's distances to its max(1, S - f - 2) nearest other updates.
    `distances` [S, S] are already raised to a power, usually 2.
    """
    others = distances.sort(dim=1).values[:, 1:]
    return others[:, : max(1, len(distances) - num_byzantine - 2)].sum(1)
