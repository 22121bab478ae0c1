"""Conversion of shares to whole numbers of examples with an exact total.

Rounding each share by itself would lose or invent examples.
"""

import numpy as np
from numpy.typing import ArrayLike, NDArray

from .partition import IntArray


def split_evenly(total: int | IntArray, parts: int) -> IntArray:
    """Return `parts` whole numbers that sum to `total` and differ by at most one, largest first.

    If `total` is an array [K, 1], each of its entries is split, and the result is [K, parts].

    >>> split_evenly(7, 3).tolist()
    [3, 2, 2]
    """
    return total // parts + (np.arange(parts) < total % parts).astype(np.int64)


def split_proportionally(
    totals: ArrayLike, shares: NDArray[np.float64], shifts: ArrayLike = 0.0
) -> IntArray:
    """Split each total by the shares along the last axis, cutting at their cumulative sum.

    The results [..., K] are integers that are about proportional to `shares` [..., K], and that sum
    exactly to `totals` [...]. The shares do not need to sum to 1. `shifts` [...], each in
    (-0.5, 0.5), move the cuts before they are rounded.

    >>> split_proportionally(10, np.array([0.25, 0.5, 0.25])).tolist()
    [2, 6, 2]
    """
    cumulative_shares = np.cumsum(shares, axis=-1)
    cuts = cumulative_shares / cumulative_shares[..., -1:] * np.asarray(totals)[..., None]
    return np.diff(np.rint(cuts + np.asarray(shifts)[..., None]), axis=-1, prepend=0).astype(
        np.int64
    )


def split_evenly_with_caps(caps: IntArray, total: int) -> IntArray:
    """Split `total` into whole numbers as evenly as possible, each at most its entry of `caps`.

    The largest entries are lowered to one common level; `total` must not exceed the sum of caps.

    >>> split_evenly_with_caps(np.array([9, 1, 5]), 10).tolist()
    [5, 1, 4]
    """
    low = 0
    high = int(caps.max())
    while low < high:
        middle = (low + high + 1) // 2
        if np.minimum(caps, middle).sum() <= total:
            low = middle
        else:
            high = middle - 1
    counts = np.minimum(caps, low)
    counts[np.flatnonzero(caps > low)[: total - counts.sum()]] += 1
    return counts


def draw_dirichlet_shares(
    rng: np.random.Generator, concentrations: NDArray[np.float64], rows: int
) -> NDArray[np.float64]:
    """Draw `rows` Dirichlet vectors, [rows, len(concentrations)], for any positive parameters."""
    # Outside this range numpy underflows or overflows to all-zero shares. At its ends the
    # distribution is already at its limits: one share of 1, or equal shares.
    return rng.dirichlet(np.clip(concentrations, 1e-100, 1e15), size=rows)
