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
    """Tracker that prints one line of metrics and speed after each round with an evaluation.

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


def _format_local_loss(metrics: dict[str, Any]) -> str:
    """Format the clients' mean loss during their local steps, for a round's progress line.

    `metrics` holds the round's metrics. The result is "" if it has no `local_loss`, or if it has a
    `train_loss` from an evaluation, which the line shows instead.
    """
    measured = metrics["train_loss"] is not None or metrics["local_loss"] is None
    return "" if measured else f"local loss {metrics['local_loss']:.4g}  "
