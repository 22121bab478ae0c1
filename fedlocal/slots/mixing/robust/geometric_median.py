"""The geometric median: the point with the smallest sum of distances to the clients' updates.

    Pillutla, Kakade, Harchaoui. Robust Aggregation for Federated Learning. 2019.
    https://arxiv.org/abs/1912.13445

The authors' code takes 4 iterations from the mean, after which a very large update still has
influence.
"""

from dataclasses import dataclass
from operator import itemgetter

import torch
from torch import Tensor

from fedlocal.slots.component import Round
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.slots.mixing.robust.statistics import (
    COLUMNS_PER_BLOCK,
    compute_distances,
    weighted_median,
)
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.utils.machine.device import to_float64
from fedlocal.vectors.trees import Tree, weighted_mean

# Smallest distance in Weiszfeld's steps, which divide by it.
MIN_DISTANCE = 1e-5
# Stop iterating when a step is shorter than this fraction of the mean distance.
TOLERANCE = 1e-5
# A point coincides with a row if it is within this fraction of the mean distance.
COINCIDENCE_TOLERANCE = 1e-4
# Smooth distances below this fraction of the median, so that their sum is differentiable at a row.
MIN_SMOOTHING = 1e-9
# Minimum curvature relative to the largest; collinear rows give zero curvature along their line.
MIN_CURVATURE = 1e-10
MAX_STEPS = 200


@dataclass(frozen=True)
class GeometricMedian(RobustRule):
    """Robust aggregation by the weighted geometric median of the client updates.

    This is the point with the smallest weighted sum of Euclidean distances to the updates.

    Attributes:
        f: Expected number of Byzantine clients per round. The rule itself does not use it: `f` is
            checked against the number that the rule tolerates, and passed to the steps in `before`.
            None uses the largest tolerated number.
        smoothing: Smaller distances are raised to this value; a very large value gives the mean.
        iterations: Maximum number of Weiszfeld iterations, which start at the coordinate-wise
            median and stop when they hardly move. The result may be far from the geometric median.
            None computes the geometric median itself.
        weights: Client weights: "uniform", or "examples" for the example counts that clients
            report.
        before: Pre-aggregation steps, such as `Bucketing(3)`.
    """

    smoothing: float = 0.0
    iterations: int | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("smoothing", self.smoothing, least=0)
        if self.iterations is not None:
            check_integer("iterations", self.iterations, 1)

    def most(self, rows: int) -> int:
        return (rows - 1) // 2

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        start = weighted_median(changes, info.weights)
        weights = info.weights
        if self.iterations is None:
            return _compute_geometric_median(start, changes, weights, self.smoothing), state
        return self.approach(start, changes, weights), state

    def approach(self, point: Tensor, rows: Tensor, weights: Tensor) -> Tensor:
        """Return the point [P] that the Weiszfeld iterations reach from `point`."""
        min_distance = self.smoothing or MIN_DISTANCE
        for _ in range(self.iterations or 1):
            distances = compute_distances(point, rows)
            mean_distance = distances @ weights
            pulls = weights / distances.clamp(min=min_distance)
            coincides = distances < (COINCIDENCE_TOLERANCE * mean_distance).clamp(min=min_distance)
            previous = point
            point = weighted_mean(rows, pulls / pulls.sum())
            if coincides.any() and not coincides.all():
                # Weiszfeld's step stalls at a row. This one leaves it if the other rows pull more
                # strongly. Reference: Vardi, Zhang. 2000. https://doi.org/10.1073/pnas.97.4.1423
                other_pulls = torch.where(coincides, 0, pulls)
                own_weight = weights[coincides].sum()
                target = weighted_mean(rows, other_pulls / other_pulls.sum())
                pull = (target - previous).norm() * other_pulls.sum()
                if pull > own_weight:
                    point = target + own_weight / pull * (previous - target)
            if (point - previous).norm() <= TOLERANCE * mean_distance:
                break
        return point


def _compute_geometric_median(
    initial_guess: Tensor, rows: Tensor, weights: Tensor, smoothing: float = 0.0
) -> Tensor:
    """Return the geometric median of the rows, [P]; `initial_guess` itself if already optimal.

    The result is exact to about eight digits. It depends only on the distances between the rows, so
    the search has as many dimensions as there are rows, however long the rows are.

    `initial_guess` [P] is a point near most of the `rows` [S, P], which have the `weights` [S].
    Rows that are not finite are left out, and distances below `smoothing` are raised to it.
    """
    points = _compute_isometric_coordinates(initial_guess, rows)
    distances = points.norm(dim=1)
    is_finite = distances.isfinite()
    if not is_finite.all():
        rows = rows[is_finite.to(rows.device)]
        points = points[is_finite]
        distances = distances[is_finite]
    if not distances.any():
        return initial_guess
    scale = float(distances[distances > 0].median())
    radius = max(smoothing / scale, MIN_SMOOTHING)
    objective = _MedianObjective(
        points / scale, distances / scale, to_float64(weights).cpu()[is_finite], radius
    )
    point = objective.minimize()
    if not point.any():
        return initial_guess
    # The minimizer is a mean of the points with these weights, and so is the median of the rows.
    pulls = objective.weights / (objective.points - point).norm(dim=1).clamp(min=radius)
    return weighted_mean(rows, (pulls / pulls.sum()).to(rows))


@dataclass(frozen=True)
class _MedianObjective:
    """The objective of the geometric median: the weighted sum of distances to the `points`.

    Attributes:
        points: The clients' updates, embedded in D dimensions, [S, D].
        norms: Distance of each embedded update from the origin, [S].
        weights: Weight of each update, [S].
        smoothing: Length below which a distance is smoothed, so that it grows quadratically.
    """

    points: Tensor
    norms: Tensor
    weights: Tensor
    smoothing: float

    def minimize(self) -> Tensor:
        """Return the minimizer of the objective, [D]; the origin if no step improves on it."""
        point = torch.zeros_like(self.points[0])
        best_value = self.evaluate(point)
        for _ in range(MAX_STEPS):
            trials = [(self.evaluate(trial), trial) for trial in self.propose_iterates(point)]
            value, candidate = min(trials, key=itemgetter(0))
            if not value < best_value:
                break
            point = candidate
            best_value = value
        return point

    def evaluate(self, point: Tensor) -> float:
        """Return the objective at `point` minus that at the origin, accurate for distant points."""
        distances = (self.points - point).norm(dim=1)
        square_increases = (point - 2 * self.points) @ point
        increases = square_increases / (distances + self.norms).clamp(min=self.smoothing)
        smoothing_terms = (self.smoothing - distances).relu().square() / 2 / self.smoothing
        return float(self.weights @ (increases + smoothing_terms))

    def propose_iterates(self, point: Tensor) -> tuple[Tensor, ...]:
        """Return three candidates: a Newton step, a Weiszfeld step, and the nearest update."""
        offsets = self.points - point
        distances = offsets.norm(dim=1)
        pulls = self.weights / distances.clamp(min=self.smoothing)
        radial_terms = torch.where(distances > self.smoothing, pulls / distances.square(), 0.0)
        pull = pulls @ offsets
        total_pull = pulls.sum()
        curvature = (offsets.T * -radial_terms) @ offsets
        curvature.diagonal().add_((1 + MIN_CURVATURE) * total_pull)
        newton = torch.linalg.solve(curvature, pull)
        return point + newton, point + pull / total_pull, self.points[distances.argmin()]


def _compute_isometric_coordinates(start: Tensor, rows: Tensor) -> Tensor:
    """Return low-dimensional coordinates [S, D] of `rows` [S, P] that preserve all distances.

    D is at most S, which makes the search for the geometric median cheap for large models. The
    point `start` [P] maps to the zero vector. Non-finite rows get non-finite coordinates.
    """
    if rows.shape[1] <= len(rows):
        return (to_float64(rows) - to_float64(start)).cpu()
    parts = zip(rows.split(COLUMNS_PER_BLOCK, dim=1), start.split(COLUMNS_PER_BLOCK), strict=True)
    offsets = (to_float64(part) - to_float64(origin) for part, origin in parts)
    gram = sum((part @ part.T for part in offsets), torch.zeros(())).cpu()
    lengths = gram.diagonal().sqrt()
    is_finite = lengths.isfinite()
    norms = lengths[is_finite].clamp(min=torch.finfo(lengths.dtype).tiny)
    # Decompose the cosine matrix, so that a long row does not cost the short ones their precision.
    eigenvalues, axes = torch.linalg.eigh(gram[is_finite][:, is_finite] / norms / norms[:, None])
    points = torch.full((len(rows), len(norms)), torch.nan, dtype=lengths.dtype)
    points[is_finite] = norms[:, None] * axes * eigenvalues.relu().sqrt()
    return points
