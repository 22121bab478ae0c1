"""Log one line per evaluated round to standard output."""

from dataclasses import dataclass
from typing import Any, ClassVar

from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.rounds.metrics import is_evaluation_due
from fedlocal.runs.callbacks.progress_bar import format_round_metrics, format_round_speed
from fedlocal.tracking.tracker import Service

ROUND = "round "


@dataclass(frozen=True)
class StdoutTracker(Service):
    """Tracker that prints evaluated rounds.

    Attributes:
        rounds: Number of rounds of the run.
        evaluate: Schedule of evaluations.
    """

    title: ClassVar[str] = "the progress log"
    rounds: int
    evaluate: Evaluate

    def log(self, row: dict[str, Any]) -> None:
        """Print a line if the round was evaluated."""
        if is_evaluation_due(self.evaluate, row["round"], self.rounds):
            line = (
                f"{_format_local_loss(row)}{format_round_metrics(row)}  {format_round_speed(row)}"
            )
            print(f"{ROUND}{row['round']}/{self.rounds}  {line}", flush=True)


def _format_local_loss(row: dict[str, Any]) -> str:
    """Return the clients' local training loss as text, if `train_loss` is not measured."""
    measured = row["train_loss"] is not None or row["local_loss"] is None
    return "" if measured else f"local loss {row['local_loss']:.4g}  "
