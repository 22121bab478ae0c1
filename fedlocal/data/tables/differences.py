"""Detect differences between clients' files, such as different units or spellings.

Such differences look like non-IID data, so they are only reported; the data is not changed.
"""

from collections.abc import Collection, Mapping, Sequence
from difflib import SequenceMatcher
from itertools import compress, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.columns import (
    Column,
    Frame,
    column_to_strings,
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
# Maximum number of distinct values in a categorical column: for text, and for numbers.
MAX_TEXT_CATEGORIES = 100
MAX_NUMERIC_CATEGORIES = 5
# Probability below which a client's lack of a category is not attributed to chance.
SIGNIFICANCE_LEVEL = 1e-3
# A category is rare below this share of its clients' rows, in a column with more than `FEW`.
_RARE_SHARE = 0.05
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
    """Return warnings about columns whose ranges or categories differ between clients.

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
    unshared = dict[str, list[str]]()
    numeric_columns = filter_column_names_by_dtype(frame, columns[:MAX_COMPARED_COLUMNS], "if")
    continuous = set[str]()
    for block_names, block in iterate_numeric_blocks(frame, numeric_columns):
        for name, values in zip(block_names, block, strict=True):
            ranges[name] = describe_range_gap(
                {client: estimate_p10_p90(values[indices]) for client, indices in rows.items()}
            )
            if ranges[name] or len(np.unique(sample_evenly(values))) > MAX_NUMERIC_CATEGORIES:
                continuous.add(name)
            if ranges[name] and _differ_in_sign_and_skewness(
                [values[indices] for indices in rows.values()]
            ):
                ranges[name] = ""
    for name in [name for name in columns[:MAX_COMPARED_COLUMNS] if name not in continuous]:
        unshared |= _find_client_specific_values(frame[name], client_ids, client_names)
    return format_column_mismatch_warnings(ranges, unshared)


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


def format_column_mismatch_warnings(
    range_gap_by_column: Mapping[str, str], clients_by_category: Mapping[str, Collection[str]]
) -> list[str]:
    """Format warnings about table columns whose units or spellings may differ between clients.

    Args:
        range_gap_by_column: For each column, a text on the clients' value ranges that do not
            overlap, or "".
        clients_by_category: Maps each category that some clients lack, as "COLUMN = VALUE", to the
            names of the clients that have it.
    """
    cases_by_heading = {
        "ranges that do not overlap; are the units the same?": [
            f"{name} ({spans})" for name, spans in range_gap_by_column.items() if spans
        ],
        "values that only some clients have; are they spelled the same way?": [
            f"{value} ({format_name_list(holders)})"
            for value, holders in clients_by_category.items()
        ],
    }
    return [
        f"{heading} {format_name_list(cases)}"
        for heading, cases in cases_by_heading.items()
        if cases
    ]


def _find_client_specific_values(
    column: Column, client_ids: IntArray, client_names: Sequence[str]
) -> dict[str, list[str]]:
    """Find the values of a categorical column that clients may be spelling differently.

    A value is suspicious if only one client has it, or if its absence from a client is unlikely to
    be chance. `client_ids` gives each row's index into `client_names`.

    Returns:
        A dict from "COLUMN = VALUE" to the names of the clients that have the value.
    """
    import pandas as pd

    codes, values = pd.factorize(column, sort=True)
    if not 1 < len(values) <= MAX_TEXT_CATEGORIES:
        return {}
    cells = (client_ids * len(values) + codes)[codes >= 0]
    counts = np.bincount(cells, minlength=len(client_names) * len(values)).reshape(
        len(client_names), -1
    )
    sizes = counts.sum(axis=1, keepdims=True)
    is_present = counts > 0
    share = counts.sum(axis=0) / (sizes * is_present).sum(axis=0)
    rare = (share < _RARE_SHARE) & (len(values) > FEW)
    # Among many rare categories, some are absent from some client by chance.
    chance = np.where(rare, SIGNIFICANCE_LEVEL / counts.size, SIGNIFICANCE_LEVEL)
    unlikely = ((1 - share) ** (sizes * ~is_present) < chance).any(axis=0) & (
        len(client_names) <= MAX_COMPARED_CLIENTS
    )
    # A rare number is not a spelling variant.
    is_exclusive = (
        (is_present.sum(axis=0) == 1) & ((sizes > 0).sum() > 1) & (column.dtype.kind not in "bif")
    )
    texts = column_to_strings(pd.Series(values))
    for k in np.flatnonzero(is_exclusive & rare):
        is_exclusive[k] = any(
            are_similar_spellings(texts[k], other) for other in texts if other != texts[k]
        )
    return {
        f"{column.name} = {texts[k]}": [*compress(client_names, is_present[:, k])]
        for k in np.flatnonzero(unlikely | is_exclusive)
    }


def are_similar_spellings(first: str, second: str) -> bool:
    """Return whether two texts differ only in case, punctuation or one mistyped letter.

    >>> are_similar_spellings("Mexcio", "mexico")
    True
    >>> are_similar_spellings("Iran", "Ireland")
    False
    >>> are_similar_spellings("11th", "12th")
    False
    """
    first = "".join(filter(str.isalnum, first.casefold()))
    second = "".join(filter(str.isalnum, second.casefold()))
    length = max(len(first), len(second))
    if length < FEW or not (first + second).isalpha():
        return first == second
    matches = SequenceMatcher(None, first, second).get_matching_blocks()
    return sum(match.size for match in matches) >= length - 1
