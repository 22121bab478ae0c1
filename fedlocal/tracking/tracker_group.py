"""Select a run's trackers, and call them as a group whose failures do not stop the run."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.rounds.metrics import is_evaluation_due
from fedlocal.runs.callbacks import Callback, Snapshot
from fedlocal.runs.callbacks.base import ResourceOwningCallback
from fedlocal.runs.callbacks.progress_bar import format_round_metrics, format_round_speed
from fedlocal.tracking.mlflow import MlflowTracker
from fedlocal.tracking.tensorboard import TensorBoardTracker
from fedlocal.tracking.tracker import (
    FULL_NAME,
    Service,
    Tracker,
    delete_tracker_run_ids,
    save_tracker_name,
    select_disclosed,
)
from fedlocal.tracking.wandb import WandbTracker
from fedlocal.utils.machine.systems import quote_argument
from fedlocal.utils.run_warnings import warn

ROUND = "round "


def several(
    use: list[str], wandb: WandbTracker, tensorboard: TensorBoardTracker, mlflow: MlflowTracker
) -> list[Service]:
    """Select several experiment trackers for one run: return those named in `use`, each once.

    Args:
        use: Names of the trackers to use: "wandb", "tensorboard" or "mlflow".
        wandb: The Weights & Biases tracker.
        tensorboard: The TensorBoard tracker.
        mlflow: The MLflow tracker.

    Raises:
        ValueError: A name is unknown.
    """
    known: dict[str, Service] = {"wandb": wandb, "tensorboard": tensorboard, "mlflow": mlflow}
    unknown = [name for name in use if name not in known]
    if unknown:
        raise ValueError(
            f"tracking.use names {unknown[0]!r}; it must be a list of {', '.join(known)}, for"
            f" example {quote_argument('tracking.use=[wandb,tensorboard]')}"
        )
    return [known[name] for name in dict.fromkeys(use)]


class TrackerGroup(Tracker):
    """Tracker that forwards every call to several services.

    A service that raises an exception is disabled for the rest of the run, with one warning.

    Args:
        services: The trackers that receive the calls.
    """

    def __init__(self, services: Iterable[Service]) -> None:
        self._services = list(services)
        self._config = dict[str, Any]()

    def start(
        self, folder: Path, config: dict[str, Any], name: str, group: str | None, resumed: int
    ) -> None:
        """Start all services. A run that is not resumed gets a new run id at each service."""
        self._config = config
        if not resumed:
            delete_tracker_run_ids(folder)
        self._call_each_service(lambda one: one.start(folder, config, name, group, resumed))
        if not resumed and FULL_NAME in config:
            save_tracker_name(folder, name)

    def log(self, row: dict[str, Any]) -> None:
        disclosed = select_disclosed(row, self._config)
        self._call_each_service(
            lambda one: one.log(row if isinstance(one, StdoutTracker) else disclosed)
        )

    def finish(self, summary: dict[str, Any] | None) -> None:
        disclosed = summary and select_disclosed(summary, self._config)
        self._call_each_service(lambda one: one.finish(disclosed))

    def _call_each_service(self, action: Callable[[Service], None]) -> None:
        """Apply an action to each service; disable a service that raises, with a warning."""
        for service in list(self._services):
            try:
                action(service)
            except Exception as error:
                self._services.remove(service)
                first, *others = str(error).strip().split("\n")
                reason = first or type(error).__name__
                if "validation error" in first and others:
                    # Pydantic names the first invalid field and the reason in the next lines.
                    reason = ": ".join(line.strip().partition(" [type=")[0] for line in others[:2])
                warn(f"{service.title} is off for this run: {reason}", stacklevel=4)


class Tracking(Callback, ResourceOwningCallback):
    """Callback that sends the metrics and the summary of a run to its trackers.

    Attributes:
        summary: Summary of the finished run, which the caller sets before `close`. It stays None
            if the run failed or was interrupted.
    """

    def __init__(
        self,
        services: Iterable[Service],
        folder: Path,
        config: dict[str, Any],
        name: str,
        sweep: str | None,
    ) -> None:
        """Store the trackers and the description of the run.

        Args:
            services: The trackers that receive the run.
            folder: Path of the run's folder.
            config: Resolved configuration of the run.
            name: Name of the run.
            sweep: Name of the run's sweep, if any.
        """
        self._trackers = TrackerGroup(services)
        self._start_arguments = folder, config, name, sweep
        self.summary: dict[str, Any] | None = None

    def on_start(self, run: Snapshot) -> None:
        self._trackers.start(*self._start_arguments, resumed=run.round)

    def on_round(self, run: Snapshot) -> None:
        self._trackers.log(run.row)

    def close(self) -> None:
        """Finish the trackers, to which other callbacks may have logged in their `on_end`."""
        self._trackers.finish(self.summary)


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
            # An evaluation's `train_loss` is shown in place of the mean loss of the local steps.
            is_measured = row["train_loss"] is not None or row["local_loss"] is None
            local_loss = "" if is_measured else f"local loss {row['local_loss']:.4g}  "
            line = f"{local_loss}{format_round_metrics(row)}  {format_round_speed(row)}"
            print(f"{ROUND}{row['round']}/{self.rounds}  {line}", flush=True)
