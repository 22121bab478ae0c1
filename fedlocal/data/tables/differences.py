"""Detect differences between clients' files, such as different units.

Such differences look like non-IID data, so they are only reported; the data is not changed.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.columns import (
    Frame,
    filter_column_names_by_dtype,
    format_name_list,
    iterate_numeric_blocks,
)
from fedlocal.utils.arrays import FloatArray, IntArray

# Minimum and sufficient sample sizes for estimating a range.
FEW = 5
SAMPLE_SIZE = 10_000
# Maximum numbers of clients (the largest) and of columns (the first) to compare.
MAX_COMPARED_CLIENTS = 20
MAX_COMPARED_COLUMNS = 1000
# With this many values, the median's position in the typical range has a noise of about 0.02.
_MIN_SKEWNESS_SAMPLES = 1000
# Distributions have different shapes if these positions differ by more than this.
_SKEWNESS_TOLERANCE = 0.15

# A range of values: (low, high).
ValueRange = Sequence[float]


def sample_evenly(values: NDArray[Any]) -> NDArray[Any]:
    """Subsample the last axis with a constant stride, to roughly `SAMPLE_SIZE` values."""
    return values[..., :: max(1, values.shape[-1] // SAMPLE_SIZE)]


def get_p10_p90_of_sorted(sorted_values: FloatArray) -> FloatArray:
    """Return the 10th and 90th percentiles, [..., 2], of sorted values, [..., n].

    >>> get_p10_p90_of_sorted(np.arange(20.0))
    array([ 2., 17.])
    """
    end = sorted_values.shape[-1] // 10
    return sorted_values[..., [end, -1 - end]]


def estimate_p10_p90(values: FloatArray) -> ValueRange | None:
    """Estimate the 10th and 90th percentiles, ignoring NaN; None if there are too few values."""
    known = sample_evenly(values[~np.isnan(values)])
    return get_p10_p90_of_sorted(np.sort(known)).tolist() if len(known) >= FEW else None


def describe_range_gap(ranges: Mapping[str, ValueRange | None]) -> str:
    """Describe a gap between named (low, high) ranges for a warning; "" if there is no gap.

    The text names the two ranges on either side of the first gap. Such a gap between clients'
    values suggests that they use different units.

    >>> describe_range_gap({"a": (36, 39), "b": (97, 102), "c": (35, 38), "d": None})
    '36 to 39 in a, 97 to 102 in b'
    """
    ordered = sorted((tuple(span), name) for name, span in ranges.items() if span is not None)
    for k, (_, above) in enumerate(pairwise(ordered), start=1):
        below = max(ordered[:k], key=lambda each: each[0][1])
        if below[0][1] < above[0][0]:
            return ", ".join(f"{a:.4g} to {b:.4g} in {name}" for (a, b), name in (below, above))
    return ""


def list_client_column_warnings(
    frame: Frame, columns: Sequence[str], client_ids: IntArray, client_names: Sequence[str]
) -> list[str]:
    """Return warnings about columns whose ranges differ between clients.

    Args:
        frame: The rows of all clients.
        columns: Names of the columns to compare.
        client_ids: Client index of each row, [n].
        client_names: Name of each client.
    """
    largest: list[int] = np.argsort(-np.bincount(client_ids), kind="stable")[
        :MAX_COMPARED_CLIENTS
    ].tolist()
    rows = {
        client_names[k]: sample_evenly(np.flatnonzero(client_ids == k)) for k in sorted(largest)
    }
    ranges = dict[str, str]()
    numeric_columns = filter_column_names_by_dtype(frame, columns[:MAX_COMPARED_COLUMNS], "if")
    for block_names, block in iterate_numeric_blocks(frame, numeric_columns):
        for name, values in zip(block_names, block, strict=True):
            ranges[name] = describe_range_gap(
                {client: estimate_p10_p90(values[indices]) for client, indices in rows.items()}
            )
            if ranges[name] and _differ_in_sign_and_skewness(
                [values[indices] for indices in rows.values()]
            ):
                ranges[name] = ""
    return format_range_warnings(ranges)


def _differ_in_sign_and_skewness(client_values: Sequence[FloatArray]) -> bool:
    """Return whether a column's distribution differs between clients in shape, not just in unit.

    This suppresses false warnings about mismatched units. A conversion factor preserves signs, and
    an offset, as between temperature scales, preserves skewness. So the result is True if the
    clients' values overlap but differ in both sign and skewness. It is False if a client has fewer
    than 1,000 values.
    """
    known = [values[np.isfinite(values)] for values in client_values]
    if min(map(len, known)) < _MIN_SKEWNESS_SAMPLES:
        return False
    quantiles = [np.quantile(values, (0, 0.1, 0.5, 0.9, 1)) for values in known]
    minimum, low, median, high, maximum = np.transpose(quantiles)
    if minimum.max() > maximum.min() or not low.min() < 0 < low.max() or (low == high).any():
        return False
    return bool(np.ptp((median - low) / (high - low)) > _SKEWNESS_TOLERANCE)


def format_range_warnings(range_gap_by_column: Mapping[str, str]) -> list[str]:
    """Return a warning about the columns with a text from `describe_range_gap`, if any."""
    cases = [f"{name} ({spans})" for name, spans in range_gap_by_column.items() if spans]
    heading = "ranges that do not overlap; are the units the same?"
    return [f"{heading} {format_name_list(cases)}"] if cases else []
