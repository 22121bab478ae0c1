"""Caveats of a result, which a table shows as marks in its cells."""

from collections.abc import Iterable
from enum import Enum

from fedlocal.report.analysis.loss_growth import has_grown_loss
from fedlocal.report.overrides import get_run_setting_text, is_unfinished
from fedlocal.report.runs import Group

# The name of the column in CSV files.
CAVEATS = "caveats"


class Caveat(Enum):
    """A reason to read a number with care. CSV files give its name in lower case."""

    GROWN_LOSS = "‡", "the loss ended far above its first value"
    GRID_EDGE = "§", "the chosen value is at the edge of its grid, so a better one may lie outside"
    DIVERGED = "¶", "a run diverged"
    TUNING_DIVERGED = "◊", "a divergence decided the choice, or all values diverged in tuning"
    MISSING_RUN = "‖", "a seed or a fold is missing"

    def __init__(self, mark: str, meaning: str) -> None:
        self.mark = mark
        self.meaning = meaning


def list_caveats(group: Group) -> list[Caveat]:
    """Return the caveats that a report has found for a group, and those of its runs."""
    found = {*group.caveats}
    found.update(Caveat.DIVERGED for run in group.runs if run.diverged)
    found.update(Caveat.GROWN_LOSS for run in group.runs if has_grown_loss(run))
    return [one for one in Caveat if one in found]


def format_marks(caveats: Iterable[Caveat]) -> str:
    """Return the marks of some caveats, each once and in a fixed order."""
    found = {*caveats}
    return "".join(one.mark for one in Caveat if one in found)


def format_caveat_names(caveats: Iterable[Caveat]) -> str:
    """Return a cell of the column `caveats`.

    >>> format_caveat_names([Caveat.DIVERGED, Caveat.GRID_EDGE])
    'grid_edge diverged'
    """
    found = {*caveats}
    return " ".join(one.name.lower() for one in Caveat if one in found)


def mark_missing_runs(groups: list[Group]) -> list[Group]:
    """Mark each finished group that lacks a fold, or has only a part of another group's seeds."""
    repeats = [frozenset(run.repeat for run in group.runs) for group in groups]
    finished = [not is_unfinished(group.runs[0]) for group in groups]
    distinct = {one for one, is_finished in zip(repeats, finished, strict=True) if is_finished}
    partial = {one for one in distinct if any(one < other for other in distinct)}

    def lacks_fold(group: Group) -> bool:
        folds = {run.repeat.fold for run in group.runs}
        count = min(folds) >= 0 and get_run_setting_text(group.runs[0], "dataset.folds")
        return len(folds) < int(count or 0)

    return [
        group._replace(caveats=(*group.caveats, Caveat.MISSING_RUN))
        if is_finished and (own in partial or lacks_fold(group))
        else group
        for group, own, is_finished in zip(groups, repeats, finished, strict=True)
    ]
