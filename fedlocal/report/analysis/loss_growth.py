"""Find the runs whose loss stayed finite, but ended far above its first value."""

from collections.abc import Sequence

from fedlocal.report.analysis.unequal import abridge_list
from fedlocal.report.runs import FinishedRun

GROWTH_MARK = " ‡"
# Key in the summary of a run's copy that has no history.
HAS_GROWN_LOSS = "has_grown_loss"
_TRAIN_LOSS_FACTOR = 3
# The clients' loss gets a larger factor, because it can rise in a healthy run: on non-IID data, a
# drift correction keeps each client from fitting only its own examples. By default, a run warns at
# the same factor (`guard.loss`).
_LOCAL_LOSS_FACTOR = 100


def has_grown_loss(run: FinishedRun) -> bool:
    """Return whether a run ended far above its first loss; False if it is shown as diverged."""
    if not run.history:
        return bool(run.summary.get(HAS_GROWN_LOSS))
    train = _list_losses(run, "train_loss")
    local = _list_losses(run, "local_loss")
    # The first evaluation may come after most of the progress.
    first = max(train[:1] + local[:1], default=0.0)
    train_grew = bool(train) and 0 < _TRAIN_LOSS_FACTOR * first < train[-1]
    local_grew = bool(local) and 0 < _LOCAL_LOSS_FACTOR * local[0] < local[-1]
    return (train_grew or local_grew) and not run.diverged


def choose_growth_mark(runs: Sequence[FinishedRun]) -> str:
    """Return the suffix of a cell with a result of these runs; "" unless a loss has grown."""
    return GROWTH_MARK if any(map(has_grown_loss, runs)) else ""


def list_loss_growth_notes(runs: list[FinishedRun]) -> list[str]:
    """Return a note that names the runs which ended far above their first loss; else []."""
    if not (labels := [run.label for run in runs if has_grown_loss(run)]):
        return []
    noun = "run" if len(labels) == 1 else "runs"
    return [f"‡: the loss ended far above its first value in {noun} {abridge_list(labels)}."]


def _list_losses(run: FinishedRun, column: str) -> list[float]:
    return [row[column] for row in run.history if row.get(column) is not None]
