"""Median and trimmed mean of each coordinate, with weights."""

import numpy as np
import torch
from torch import Tensor

from fedlocal.utils.device import has_float64, to_float64

# Tolerance of normalized weights; sums of fractions such as 1/7 have a smaller rounding error.
WEIGHT_TOLERANCE = 1e-6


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
    kept = cumulative.clamp(max=1 - trim_fraction) - (cumulative - sorted_weights).clamp(
        min=trim_fraction
    )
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
    shares = _normalize_weights(weights).to(rows.device)
    # NumPy takes a quarter to a half of the time for many short columns.
    on_cpu = rows.device.type == "cpu" and rows.dtype in (torch.float32, torch.float64)
    if not bool((weights == weights[0]).all()):
        order = torch.from_numpy(rows.numpy().argsort(axis=0)) if on_cpu else rows.argsort(dim=0)
        return rows.take_along_dim(order, 0), shares[order]
    values = torch.from_numpy(np.sort(rows.numpy(), axis=0)) if on_cpu else rows.sort(dim=0).values
    return values, shares.view(-1, *[1] * (rows.dim() - 1))


def _normalize_weights(weights: Tensor) -> Tensor:
    """Normalize the weights to sum to 1, in float64."""
    shares = to_float64(weights)
    return shares / shares.sum()
