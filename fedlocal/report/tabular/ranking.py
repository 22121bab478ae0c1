"""Rank a column of means: bold for the best, and a dagger for those not significantly worse."""

from collections.abc import Sequence
from math import isfinite, nan
from typing import TYPE_CHECKING

from fedlocal.report.analysis.loss_growth import GROWTH_MARK
from fedlocal.report.analysis.uncertainty import MetricSample, is_indistinguishable

if TYPE_CHECKING:
    import pandas as pd

DAGGER = " †"
DAGGER_NOTE = (
    "†: not significantly worse than the best (the 95% confidence interval of the difference"
    " includes 0)."
)


def mark_means(
    texts: Sequence[str],
    samples: Sequence[MetricSample],
    rows_by_condition: Sequence[Sequence[int]],
    metric_direction: int,
    is_cost: bool,
) -> tuple[list[str], list[bool]]:
    """Return the cells of a column with their marks appended, and whether each cell is bold.

    Args:
        texts: Each cell, beginning with its mean. Means with equal texts count as ties.
        samples: Statistics of each row.
        rows_by_condition: Indices of the rows that are compared with each other. A row in several
            conditions gets the weakest of its marks.
        metric_direction: 1 if larger values are better, -1 if smaller ones are, 0 for no ranking.
        is_cost: Whether the column is a cost. A method that sends nothing does not compete.
    """
    if is_cost:
        samples = [one if one.mean else one._replace(mean=nan) for one in samples]
    means = [text.partition(" ")[0] for text in texts]
    marks = [GROWTH_MARK if one.has_grown_loss else "" for one in samples]
    winners_by_row: dict[int, list[int]] = {}
    for block in rows_by_condition:
        rivals = [samples[row] for row in block]
        ranked = [row for row in block if _is_ranked(samples[row])]
        best = find_best_index(rivals, metric_direction)
        has_loser = len({means[row] for row in ranked}) > 1 or any(one.text for one in rivals)
        if best is None or not has_loser:
            continue
        for row in ranked:
            winners_by_row.setdefault(row, []).append(block[best])
    is_bold = [False] * len(samples)
    for row, winners in winners_by_row.items():
        better = [samples[winner] for winner in winners if means[winner] != means[row]]
        is_bold[row] = not better
        # An exploding loss varies so much that its interval always includes 0.
        if better and not marks[row]:
            is_close = all(is_indistinguishable(one, samples[row]) for one in better)
            marks[row] = DAGGER if is_close else ""
    return [text and text + mark for text, mark in zip(texts, marks, strict=True)], is_bold


def explain_daggers(texts: pd.DataFrame) -> list[str]:
    """Return the note on daggers if a table has any."""
    has_dagger = any(text.endswith(DAGGER) for text in texts.to_numpy().flat)
    return [DAGGER_NOTE] if has_dagger else []


def drop_unused_notes(notes: Sequence[str], texts: pd.DataFrame) -> list[str]:
    """Return the notes of a table, without that on grown losses if no cell has its mark."""
    has_mark = any(text.endswith(GROWTH_MARK) for text in texts.to_numpy().flat)
    return [note for note in notes if has_mark or not note.startswith(f"{GROWTH_MARK.strip()}:")]


def find_best_index(samples: Sequence[MetricSample], metric_direction: int) -> int | None:
    """Return the index of the sample with the largest mean (smallest if `metric_direction` is -1).

    Samples that are not finite or not rankable, such as diverged runs, are skipped. The result is
    None if no sample remains, or if `metric_direction` is 0 (direction unknown).
    """
    eligible = [at for at, one in enumerate(samples) if _is_ranked(one)]
    return (
        max(eligible, key=lambda at: metric_direction * samples[at].mean)
        if eligible and metric_direction
        else None
    )


def split_mark(text: str) -> tuple[str, str]:
    """Split a cell into its value and the sign of its mark, which may be "".

    >>> split_mark("0.5 ± 0.1 †"), split_mark("0.5")
    (('0.5 ± 0.1', '†'), ('0.5', ''))
    """
    value, _, sign = text.rpartition(" ")
    return (value, sign) if text.endswith((DAGGER, GROWTH_MARK)) else (text, "")


def _is_ranked(sample: MetricSample) -> bool:
    return sample.is_rankable and isfinite(sample.mean)
