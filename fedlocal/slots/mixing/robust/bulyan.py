"""Bulyan: select updates with Krum, then average the values near each coordinate's median.

El Mhamdi, Guerraoui, Rouault. The Hidden Vulnerability of Distributed Learning in Byzantium.
2018. https://proceedings.mlr.press/v80/mhamdi18a.html
"""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from fedlocal.slots.component import Round
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.slots.mixing.robust.krum import compute_krum_scores
from fedlocal.slots.mixing.robust.statistics import compute_squared_distances, weighted_median
from fedlocal.vectors.trees import Tree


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
        remaining: list[int] = compute_krum_scores(distances, f).argsort(stable=True).tolist()
        while len(chosen) < len(changes) - 2 * f:
            scores = compute_krum_scores(distances[remaining][:, remaining], f)
            chosen.append(remaining.pop(int(scores.argmin())))
        return chosen
