"""Clip the norm of each client's update, then take the mean.

Sun, Kairouz, Suresh, McMahan. Can You Really Backdoor Federated Learning? 2019.
https://arxiv.org/abs/1911.07963
"""

from dataclasses import dataclass

from torch import Tensor

from fedlocal.slots.component import Round
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.slots.mixing.robust.statistics import weighted_median
from fedlocal.utils.checks import check_number
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import Tree, weighted_mean


@dataclass(frozen=True)
class NormBound(RobustRule):
    """Norm clipping: the weighted mean of the updates, each clipped to a maximum norm.

    The rule bounds the influence of a Byzantine client, but does not remove that influence.

    Attributes:
        f: Expected number of Byzantine clients per round. The rule itself does not use it: `f` is
            checked against the number that the rule tolerates, and passed to the steps in `before`.
            None uses the largest tolerated number.
        norm: Maximum norm of an update; None uses the median norm of the round's updates.
        weights: Client weights: "uniform", or "examples" for the example counts that clients
            report.
        before: Pre-aggregation steps, such as `Bucketing(3)`.
    """

    norm: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.norm is not None:
            check_number("norm", self.norm, "; null takes the median norm of the updates", above=0)

    def most(self, rows: int) -> int:
        return (rows - 1) // 2

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        norms = l2_norm(changes)
        bound = weighted_median(norms, info.weights) if self.norm is None else self.norm
        # A change of length 0 stays as it is.
        clip_factors = (bound / norms.clamp(min=1e-30)).clamp(max=1.0)
        return weighted_mean(changes, info.weights * clip_factors), state
