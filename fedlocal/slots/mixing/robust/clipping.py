"""Robust rules that bound each update's length: norm clipping, centered clipping and FLTrust.

Norm clipping: Sun, Kairouz, Suresh, McMahan. Can You Really Backdoor Federated Learning? 2019.
https://arxiv.org/abs/1911.07963

Centered clipping bounds each update's distance from the previous round's aggregate.

    Karimireddy, He, Jaggi. Learning from History for Byzantine Robust Optimization. 2021.
    https://arxiv.org/abs/2012.10333

Paper symbol -> name here: v -> centre, tau -> tau, m_i -> a client's change divided by its sum of
learning rates. This is the server's half. The clients' half is momentum, kept between rounds, as in
`local_sgd` with momentum=0.9; without it a Byzantine client can hide in the noise of the
others' mini-batches. With one local step per round, the two halves are the paper's algorithm. With
more steps, m_i is the mean direction of the round. Momentum b makes updates up to 1 / (1 - b) times
as long, and the authors multiply tau by that factor as well.

FLTrust weights updates by their agreement with an update that the server trains itself.

Cao, Fang, Liu, Gong. FLTrust: Byzantine-robust Federated Learning via Trust Bootstrapping. 2021.
https://www.ndss-symposium.org/ndss-paper/fltrust-byzantine-robust-federated-learning-via-trust-bootstrapping/
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.component import Round
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.slots.mixing.robust.statistics import compute_distances, weighted_median
from fedlocal.utils.checks import check_integer, check_number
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


@dataclass(frozen=True)
class FLTrust(RobustRule):
    """FLTrust: the mean of the updates, weighted by cosine similarity to the server's own update.

    The server takes the same local steps as a client, on clean examples. Each client's update is
    rescaled to the norm of the server's update. Updates that point away from the server's update
    get weight 0; if all do, the model does not change.

    Attributes:
        f: Expected number of Byzantine clients per round. The rule itself does not use it: `f` is
            checked against the number that the rule tolerates, and passed to the steps in `before`.
            None uses the largest tolerated number.
        root_examples: Number of the server's examples, which are taken from the validation set.
        root: Examples (x, y) of the server, instead of examples from the validation set.
        public: Whether the server's examples are public. If not, example-level DP protects them as
            well, by adding noise to the server's own steps.
        weights: Must be "uniform", because the rule computes its own weights.
        before: Pre-aggregation steps, such as `Bucketing(3)`.
    """

    root_examples: int = 100
    root: Any = field(default=None, repr=False, compare=False)
    public: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer("root_examples", self.root_examples, 1, "; the paper uses 100")
        if self.weights != "uniform":
            raise ValueError(
                f"FLTrust computes its own weights, got weights={self.weights}; use weights=uniform"
            )

    @property
    def learns_from(self) -> Any:
        """The given examples, or the number of examples to take from the validation set."""
        return self.root_examples if self.root is None else self.root

    def most(self, rows: int) -> int:
        return rows - 1

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        reference = info.own
        norms = l2_norm(changes)
        # Avoid division by zero if a client's or the server's update has norm 0.
        divisors = torch.where(norms > 0, norms, 1.0)
        projections = changes @ reference / divisors
        cosines = projections / l2_norm(reference).clamp(min=torch.finfo(reference.dtype).tiny)
        trust = cosines.clamp(min=0)
        shares = trust / torch.where(trust.sum() > 0, trust.sum(), 1.0)
        return (shares * l2_norm(reference) / divisors) @ changes, state
