"""Statistics of a stack of updates: medians and trimmed means by coordinate, and distances.

Distances are summed over blocks of columns. A difference of whole rows of a large model would be a
new array as large as all updates, and allocating it would take longer than the computation.
"""

import numpy as np
import torch
from torch import Tensor

from fedlocal.utils.machine.device import has_float64, to_float64

# Tolerance of normalized weights; sums of fractions such as 1/7 have a smaller rounding error.
WEIGHT_TOLERANCE = 1e-6

# Columns per block, chosen so that a block of a few dozen rows fits in the cache.
COLUMNS_PER_BLOCK = 1 << 13


def weighted_median(rows: Tensor, weights: Tensor) -> Tensor:
    """Return the coordinate-wise median [...] of `rows` [S, ...], weighted by `weights` [S].

    The median is the first value, in ascending order, at which the cumulative weight reaches half
    of the total. If it is exactly half there, that value is averaged with the next one.

    >>> weighted_median(torch.tensor([[1.0], [2.0], [9.0], [4.0]]), torch.ones(4))
    tensor([3.])
    """
    values, sorted_weights = _sort_columns_with_weights(rows, weights)
    cumulative = sorted_weights.cumsum(0)
    lower = (cumulative < 0.5 - WEIGHT_TOLERANCE).sum(0, keepdim=True)
    upper = (cumulative <= 0.5 + WEIGHT_TOLERANCE).sum(0, keepdim=True)
    middle = values.take_along_dim(lower, 0) + values.take_along_dim(upper, 0)
    return (middle / 2)[0].to(rows.device)


def trimmed_mean(rows: Tensor, weights: Tensor, trim_fraction: float) -> Tensor:
    """Return the weighted trimmed mean of each column of rows [S, P], [P].

    `trim_fraction` is the fraction of the total weight that is trimmed from each end. A value that
    is partly trimmed counts with its remaining weight.

    >>> trimmed_mean(torch.tensor([[1.0], [2.0], [9.0], [4.0]]), torch.ones(4), 0.25)
    tensor([3.])
    """
    values, sorted_weights = _sort_columns_with_weights(rows, weights)
    cumulative = sorted_weights.cumsum(0)
    kept = cumulative.clamp(max=1 - trim_fraction)
    kept -= (cumulative - sorted_weights).clamp(min=trim_fraction)
    # Mask instead of multiplying by zero, because trimmed values may be infinite.
    kept = torch.where(kept > WEIGHT_TOLERANCE, kept, 0.0)
    parts = torch.where(kept > 0, values, 0.0) * (kept / kept.sum(0)).to(rows.dtype)
    return parts.sum(0).to(rows.device)


def _sort_columns_with_weights(rows: Tensor, weights: Tensor) -> tuple[Tensor, Tensor]:
    """Sort each column of `rows` [S, ...], and reorder the rows' `weights` [S] to match.

    Both results are on the CPU if the rows' device lacks float64: in float32 the error of a sum of
    many weights exceeds `WEIGHT_TOLERANCE`, and an outlier would keep some weight.

    Returns:
        The values in ascending order [S, ...], and the weight of each value, normalized to sum to 1
        per column. If all weights are equal, they have the broadcastable shape [S, 1, ...].
    """
    rows = rows if has_float64(rows.device) else rows.cpu()
    shares = to_float64(weights)
    shares = (shares / shares.sum()).to(rows.device)
    # NumPy takes a quarter to a half of the time for many short columns.
    on_cpu = rows.device.type == "cpu" and rows.dtype in (torch.float32, torch.float64)
    if not bool((weights == weights[0]).all()):
        order = torch.from_numpy(rows.numpy().argsort(axis=0)) if on_cpu else rows.argsort(dim=0)
        return rows.take_along_dim(order, 0), shares[order]
    values = torch.from_numpy(np.sort(rows.numpy(), axis=0)) if on_cpu else rows.sort(dim=0).values
    return values, shares.view(-1, *[1] * (rows.dim() - 1))


def compute_squared_distances(rows: Tensor) -> Tensor:
    """Return the squared distance of each pair of rows [S, P], [S, S] in float64.

    They are computed from differences. The formula with products of rows loses all digits where
    rows are much longer than their distance, as they are near convergence.

    >>> compute_squared_distances(torch.tensor([[0.0, 0.0], [3.0, 4.0]])).tolist()
    [[0.0, 25.0], [25.0, 0.0]]
    """
    parts = (to_float64(part) for part in rows.split(COLUMNS_PER_BLOCK, dim=1))
    upper_triangle = sum((torch.pdist(part).square() for part in parts), torch.zeros(()))
    distances = upper_triangle.new_zeros(len(rows), len(rows))
    distances[*torch.triu_indices(*distances.shape, offset=1)] = upper_triangle
    # A non-finite row is infinitely far from all other rows.
    return (distances + distances.T).nan_to_num(nan=torch.inf)


def compute_distances(point: Tensor, rows: Tensor) -> Tensor:
    """Return the distance of each row of rows [S, P] to the point [P], [S].

    >>> compute_distances(torch.tensor([0.0, 0.0]), torch.tensor([[3.0, 4.0], [0.0, 0.0]]))
    tensor([5., 0.])
    """
    parts = zip(rows.split(COLUMNS_PER_BLOCK, dim=1), point.split(COLUMNS_PER_BLOCK), strict=True)
    return torch.stack([(block - center).norm(dim=1) for block, center in parts]).norm(dim=0)
