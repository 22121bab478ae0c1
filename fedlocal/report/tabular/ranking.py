"""Rank a column of means: bold for the best, and a dagger for those not significantly worse."""

import re
from collections.abc import Sequence
from math import isfinite, nan
from typing import TYPE_CHECKING

from fedlocal.report.analysis.caveats import Caveat, format_marks
from fedlocal.report.analysis.uncertainty import MetricSample, is_indistinguishable

if TYPE_CHECKING:
    import pandas as pd

DAGGER = "†"
DAGGER_NOTE = (
    "†: not significantly worse than the best (the 95% confidence interval of the difference"
    " includes 0)."
)
_MARKS = re.compile(f" ([{DAGGER}{format_marks(Caveat)}]+)$")
# The note on a grown loss names its runs, and comes from the report.
MARK_NOTES = {DAGGER: DAGGER_NOTE} | {
    one.mark: f"{one.mark}: {one.meaning}." for one in Caveat if one is not Caveat.GROWN_LOSS
}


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
    marks = [
        format_marks(x for x in one.caveats if (x, text) != (Caveat.DIVERGED, "diverged"))
        for one, text in zip(samples, texts, strict=True)
    ]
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
        if better and Caveat.GROWN_LOSS not in samples[row].caveats:
            is_close = all(is_indistinguishable(one, samples[row]) for one in better)
            marks[row] = DAGGER * is_close + marks[row]
    return [*map(append_marks, texts, marks, strict=True)], is_bold


def append_marks(text: str, marks: str) -> str:
    """Return a cell with its marks; a cell without a result has none."""
    return f"{text} {marks}" if marks and text not in ("", "-") else text


def explain_marks(texts: pd.DataFrame) -> list[str]:
    """Return the notes on the marks that a table has."""
    found = _collect_marks(texts)
    return [note for mark, note in MARK_NOTES.items() if mark in found]


def _collect_marks(texts: pd.DataFrame) -> set[str]:
    return {mark for text in texts.to_numpy().flat for mark in split_mark(text)[1]}


def drop_unused_notes(notes: Sequence[str], texts: pd.DataFrame) -> list[str]:
    """Return the notes of a table, without that on grown losses if no cell has its mark."""
    mark = Caveat.GROWN_LOSS.mark
    has_mark = mark in _collect_marks(texts)
    return [note for note in notes if has_mark or not note.startswith(f"{mark}:")]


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
    """Split a cell into its value and its marks.

    >>> split_mark("0.5 ± 0.1 †§"), split_mark("0.5")
    (('0.5 ± 0.1', '†§'), ('0.5', ''))
    """
    found = _MARKS.search(text)
    return (text[: found.start()], found[1]) if found else (text, "")


def _is_ranked(sample: MetricSample) -> bool:
    return sample.is_rankable and isfinite(sample.mean)
