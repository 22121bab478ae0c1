"""Krum and Multi-Krum: select the updates that are closest to their neighbors.

Blanchard, El Mhamdi, Guerraoui, Stainer. Machine Learning with Adversaries: Byzantine Tolerant
Gradient Descent. 2017.
https://papers.nips.cc/paper_files/paper/2017/hash/f4b9ec30ad9f68f89b29639786cb62ef-Abstract.html
"""

from dataclasses import dataclass
from typing import Literal

from torch import Tensor

from fedlocal.slots.component import Round
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.slots.mixing.robust.statistics import compute_squared_distances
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
        return compute_krum_scores(distances, self.dishonest(len(changes)))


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


def compute_krum_scores(distances: Tensor, num_byzantine: int) -> Tensor:
    """Return the Krum score of each of S client updates, [S]; outliers get large scores.

    The score is the sum of an update's distances to its max(1, S - f - 2) nearest other updates.
    `distances` [S, S] are already raised to a power, usually 2.
    """
    others = distances.sort(dim=1).values[:, 1:]
    return others[:, : max(1, len(distances) - num_byzantine - 2)].sum(1)
