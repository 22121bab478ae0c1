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

from fedlocal.slots.guarantees import Round
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.slots.mixing.robust.coordinates import weighted_median
from fedlocal.slots.mixing.robust.distances import COLUMNS, compute_distances
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.utils.device import to_float64
from fedlocal.vectors.trees import Tree, weighted_mean

# Smallest distance in Weiszfeld's steps, which divide by it.
SMALLEST = 1e-5
# Stop iterating when a step is shorter than this fraction of the mean distance.
TOLERANCE = 1e-5
# A point coincides with a row if it is within this fraction of the mean distance.
NEAR = 1e-4
# Smooth distances below this fraction of the median, so that their sum is differentiable at a row.
SMOOTH = 1e-9
# Minimum curvature relative to the largest; collinear rows give zero curvature along their line.
FLAT = 1e-10
STEPS = 200


@dataclass(frozen=True)
class GeometricMedian(RobustRule):
    """The weighted geometric median.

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
        """Raise ValueError for a number out of range."""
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
            return compute_geometric_median(start, changes, weights, self.smoothing), state
        return self.approach(start, changes, weights), state

    def approach(self, point: Tensor, rows: Tensor, weights: Tensor) -> Tensor:
        """Return the point [P] that the Weiszfeld iterations reach from `point`."""
        smallest = self.smoothing or SMALLEST
        for _ in range(self.iterations or 1):
            apart = compute_distances(point, rows)
            spread = apart @ weights
            pulls = weights / apart.clamp(min=smallest)
            at = apart < (NEAR * spread).clamp(min=smallest)
            before = point
            point = weighted_mean(rows, pulls / pulls.sum())
            if at.any() and not at.all():
                point = _take_vardi_zhang_step(
                    before, point, rows, torch.where(at, 0, pulls), weights[at].sum()
                )
            if (point - before).norm() <= TOLERANCE * spread:
                break
        return point


def _take_vardi_zhang_step(
    at: Tensor, nearby: Tensor, rows: Tensor, pulls: Tensor, own: Tensor
) -> Tensor:
    """Return the next iterate from a point at one of the rows, where a Weiszfeld step would stall.

    Reference: Vardi, Zhang. 2000. https://doi.org/10.1073/pnas.97.4.1423

    Args:
        at: The current iterate, [P].
        nearby: Result of the plain Weiszfeld step, [P]. It is returned unless the
            other rows pull more strongly than `own`.
        rows: The clients' updates, [S, P].
        pulls: Weight divided by distance for each row, [S]; 0 for rows at the iterate.
        own: Total weight of the rows at the iterate, [].
    """
    away = weighted_mean(rows, pulls / pulls.sum())
    pull = (away - at).norm() * pulls.sum()
    return away + own / pull * (at - away) if pull > own else nearby


def compute_geometric_median(
    start: Tensor, rows: Tensor, weights: Tensor, smoothing: float = 0.0
) -> Tensor:
    """Return the geometric median of the rows, [P]; `start` itself if it is already optimal.

    The result is exact to about eight digits. It depends only on the distances between the rows, so
    the search has as many dimensions as there are rows, however long the rows are.

    Args:
        start: A point near most rows, [P].
        rows: The points, [S, P]. Rows that are not finite are left out.
        weights: Weight of each row, [S].
        smoothing: Smaller distances are raised to this value.
    """
    places = _places(start, rows)
    apart = places.norm(dim=1)
    known = apart.isfinite()
    if not known.all():
        rows = rows[known.to(rows.device)]
        places = places[known]
        apart = apart[known]
    if not apart.any():
        return start
    usual = float(apart[apart > 0].median())
    least = max(smoothing / usual, SMOOTH)
    total = _Total(places / usual, apart / usual, to_float64(weights).cpu()[known], least)
    point = total.nearest()
    return weighted_mean(rows, total.shares(point).to(rows)) if point.any() else start


@dataclass(frozen=True)
class _Total:
    """The objective of the geometric median: the weighted sum of distances to the `places`.

    Attributes:
        places: The clients' updates, embedded in D dimensions, [S, D].
        apart: Distance of each embedded update from the origin, [S].
        weights: Weight of each update, [S].
        least: Length below which a distance is smoothed, so that it grows quadratically.
    """

    places: Tensor
    apart: Tensor
    weights: Tensor
    least: float

    def nearest(self) -> Tensor:
        """Return the minimizer of the objective, [D]; the origin if no step improves on it."""
        point = torch.zeros_like(self.places[0])
        smallest = self.excess(point)
        for _ in range(STEPS):
            trials = [(self.excess(trial), trial) for trial in self.steps(point)]
            least, following = min(trials, key=itemgetter(0))
            if not least < smallest:
                break
            point = following
            smallest = least
        return point

    def excess(self, point: Tensor) -> float:
        """Return the objective at `point` minus that at the origin, accurate for distant points."""
        now = (self.places - point).norm(dim=1)
        longer = (point - 2 * self.places) @ point / (now + self.apart).clamp(min=self.least)
        return float(self.weights @ (longer + (self.least - now).relu().square() / 2 / self.least))

    def shares(self, point: Tensor) -> Tensor:
        """Return the weights [S] that express the minimizer `point` as a mean of `places`."""
        pulls = self.weights / (self.places - point).norm(dim=1).clamp(min=self.least)
        return pulls / pulls.sum()

    def steps(self, point: Tensor) -> tuple[Tensor, ...]:
        """Return three candidates: a Newton step, a Weiszfeld step, and the nearest update."""
        away = self.places - point
        apart = away.norm(dim=1)
        pulls = self.weights / apart.clamp(min=self.least)
        bent = torch.where(apart > self.least, pulls / apart.square(), 0.0)
        pull = pulls @ away
        most = pulls.sum()
        curvature = (away.T * -bent) @ away
        curvature.diagonal().add_((1 + FLAT) * most)
        newton = torch.linalg.solve(curvature, pull)
        return point + newton, point + pull / most, self.places[apart.argmin()]


def _places(start: Tensor, rows: Tensor) -> Tensor:
    """Embed the rows as points [S, D], preserving distances, with `start` at the origin.

    Non-finite rows map to NaN.
    """
    if rows.shape[1] <= len(rows):
        return (to_float64(rows) - to_float64(start)).cpu()
    parts = zip(rows.split(COLUMNS, dim=1), start.split(COLUMNS), strict=True)
    away = (to_float64(part) - to_float64(there) for part, there in parts)
    products = sum((part @ part.T for part in away), torch.zeros(())).cpu()
    lengths = products.diagonal().sqrt()
    known = lengths.isfinite()
    units = lengths[known].clamp(min=torch.finfo(lengths.dtype).tiny)
    # Decompose the cosine matrix, so that a long row does not cost the short ones their precision.
    squares, axes = torch.linalg.eigh(products[known][:, known] / units / units[:, None])
    places = torch.full((len(rows), len(units)), torch.nan, dtype=lengths.dtype)
    places[known] = units[:, None] * axes * squares.relu().sqrt()
    return places
