"""Detect differences between clients' files, such as different units or spellings.

Such differences look like non-IID data, so they are only reported; the data is not changed.
"""

from collections.abc import Collection, Mapping, Sequence
from difflib import SequenceMatcher
from itertools import compress, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.columns import Column, Frame, blocks, filter_by_dtype, listed, texts_of
from fedlocal.utils.arrays import FloatArray, IntArray

# Minimum and sufficient sample sizes for estimating a range.
FEW = 5
ENOUGH = 10_000
# Maximum numbers of clients (the largest) and of columns (the first) to compare.
CLIENTS = 20
COLUMNS = 1000
# Maximum number of distinct values in a categorical column: for text, and for numbers.
TEXTS = 100
NUMBERS = 5
# Probability below which a client's lack of a category is not attributed to chance.
CHANCE = 1e-3
# A category is rare below this share of its clients' rows, in a column with more than `FEW`.
_RARE = 0.05
# With this many values, the median's position in the typical range has a noise of about 0.02.
_FOR_SKEWNESS = 1000
# Distributions have different shapes if these positions differ by more than this.
_OTHER_SKEWNESS = 0.15

# A range of values: (low, high).
Span = Sequence[float]


def sample_evenly(values: NDArray[Any]) -> NDArray[Any]:
    """Subsample the last axis with a constant stride, to roughly `ENOUGH` values."""
    return values[..., :: max(1, values.shape[-1] // ENOUGH)]


def usual(sorted_values: FloatArray) -> FloatArray:
    """Return the 10th and 90th percentiles, [..., 2], of sorted values, [..., n].

    >>> usual(np.arange(20.0))
    array([ 2., 17.])
    """
    end = sorted_values.shape[-1] // 10
    return sorted_values[..., [end, -1 - end]]


def compute_typical_range(values: FloatArray) -> Span | None:
    """Estimate the 10th and 90th percentiles, ignoring NaN; None if there are too few values."""
    known = sample_evenly(values[~np.isnan(values)])
    return usual(np.sort(known)).tolist() if len(known) >= FEW else None


def apart(ranges: Mapping[str, Span | None]) -> str:
    """Describe two ranges that do not overlap, with their names; "" if there are none.

    >>> apart({"a": (36, 39), "b": (97, 102), "c": (35, 38), "d": None})
    '36 to 39 in a, 97 to 102 in b'
    """
    ordered = sorted((tuple(span), name) for name, span in ranges.items() if span is not None)
    for k, (_, above) in enumerate(pairwise(ordered), start=1):
        below = max(ordered[:k], key=lambda each: each[0][1])
        if below[0][1] < above[0][0]:
            return ", ".join(f"{a:.4g} to {b:.4g} in {name}" for (a, b), name in (below, above))
    return ""


def between(
    frame: Frame, columns: Sequence[str], client_ids: IntArray, client_names: Sequence[str]
) -> list[str]:
    """Return warnings about columns whose ranges or categories differ between clients.

    Args:
        frame: The rows of all clients.
        columns: Names of the columns to compare.
        client_ids: Client index of each row, [n].
        client_names: Name of each client.
    """
    largest: list[int] = np.argsort(-np.bincount(client_ids), kind="stable")[:CLIENTS].tolist()
    rows = {
        client_names[k]: sample_evenly(np.flatnonzero(client_ids == k)) for k in sorted(largest)
    }
    ranges = dict[str, str]()
    unshared = dict[str, list[str]]()
    numeric_columns = filter_by_dtype(frame, columns[:COLUMNS], "if")
    continuous = set[str]()
    for block_names, block in blocks(frame, numeric_columns):
        for name, values in zip(block_names, block, strict=True):
            ranges[name] = apart(
                {client: compute_typical_range(values[indices]) for client, indices in rows.items()}
            )
            if ranges[name] or len(np.unique(sample_evenly(values))) > NUMBERS:
                continuous.add(name)
            if ranges[name] and _has_different_shapes(
                [values[indices] for indices in rows.values()]
            ):
                ranges[name] = ""
    for name in [name for name in columns[:COLUMNS] if name not in continuous]:
        unshared |= _find_unshared_categories(frame[name], client_ids, client_names)
    return describe_mismatches(ranges, unshared)


def _has_different_shapes(client_values: Sequence[FloatArray]) -> bool:
    """Return whether the clients' distributions overlap, and differ by more than a change of unit.

    Scaling by a factor preserves signs, and an offset, as between temperatures, preserves skewness.
    """
    known = [values[np.isfinite(values)] for values in client_values]
    if min(map(len, known)) < _FOR_SKEWNESS:
        return False
    quantiles = [np.quantile(values, (0, 0.1, 0.5, 0.9, 1)) for values in known]
    minimum, low, median, high, maximum = np.transpose(quantiles)
    if minimum.max() > maximum.min() or not low.min() < 0 < low.max() or (low == high).any():
        return False
    return bool(np.ptp((median - low) / (high - low)) > _OTHER_SKEWNESS)


def describe_mismatches(
    ranges: Mapping[str, str], unshared: Mapping[str, Collection[str]]
) -> list[str]:
    """Return warnings about disjoint ranges, and about categories that only some clients have.

    Args:
        ranges: For each column, a description of its disjoint ranges, or "".
        unshared: For each unshared category, as "COLUMN = VALUE", the clients that have it.
    """
    cases_by_heading = {
        "ranges that do not overlap; are the units the same?": [
            f"{name} ({spans})" for name, spans in ranges.items() if spans
        ],
        "values that only some clients have; are they spelled the same way?": [
            f"{value} ({listed(holders)})" for value, holders in unshared.items()
        ],
    }
    return [f"{heading} {listed(cases)}" for heading, cases in cases_by_heading.items() if cases]


def _find_unshared_categories(
    column: Column, client_ids: IntArray, client_names: Sequence[str]
) -> dict[str, list[str]]:
    """Map each suspicious category, as "COLUMN = VALUE", to the clients that have it.

    A category is suspicious if only one client has it, or if its absence from a client is unlikely
    to be chance.
    """
    import pandas as pd

    codes, values = pd.factorize(column, sort=True)
    if not 1 < len(values) <= TEXTS:
        return {}
    cells = (client_ids * len(values) + codes)[codes >= 0]
    counts = np.bincount(cells, minlength=len(client_names) * len(values)).reshape(
        len(client_names), -1
    )
    sizes = counts.sum(axis=1, keepdims=True)
    is_present = counts > 0
    share = counts.sum(axis=0) / (sizes * is_present).sum(axis=0)
    rare = (share < _RARE) & (len(values) > FEW)
    # Among many rare categories, some are absent from some client by chance.
    chance = np.where(rare, CHANCE / counts.size, CHANCE)
    unlikely = ((1 - share) ** (sizes * ~is_present) < chance).any(axis=0) & (
        len(client_names) <= CLIENTS
    )
    # A rare number is not a spelling variant.
    is_exclusive = (
        (is_present.sum(axis=0) == 1) & ((sizes > 0).sum() > 1) & (column.dtype.kind not in "bif")
    )
    texts = texts_of(pd.Series(values))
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
