"""Tracker for MLflow: one run per job, in one experiment; a sweep is a tag."""

import os
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from importlib.metadata import entry_points
from pathlib import Path
from tempfile import gettempdir
from typing import Any, ClassVar
from urllib.parse import urlsplit

from fedlocal.tracking.tracker import (
    CONFIG_LABEL,
    is_restricted,
    load_tracker_run_id,
    read_metrics_before_resume,
    save_tracker_run_id,
    shorten_name,
)
from fedlocal.utils.files.run_layout import ADAPTER, MODEL, PARTITION, SUMMARY
from fedlocal.utils.flat_config import flatten

# MLflow's limits: values in a request, characters of a value.
MAX_BATCH_SIZE = 100
MAX_PARAM_LENGTH = 6000
MAX_TAG_LENGTH = 8000
ARTIFACT_FILES = (SUMMARY, PARTITION, MODEL, ADAPTER)
# Kinds of tracking stores, by the scheme of their URI; plugins add others.
STORE_SCHEMES = {
    "", "file", "http", "https", "sqlite", "postgresql", "mysql", "mssql", "databricks", "uc",
    "databricks-uc",
}  # fmt: skip
# By default MLflow sends telemetry, logs on stderr, waits minutes for a server that is down, and
# refuses stores that are folders. Values that the user has set take precedence.
ENVIRONMENT_DEFAULTS = {
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_LOGGING_LEVEL": "WARNING",
    "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "2",
    "MLFLOW_ALLOW_FILE_STORE": "true",
}


@dataclass
class MlflowTracker:
    """Tracker that sends parameters, metrics, the run summary and artifacts to MLflow.

    Attributes:
        experiment: Name of the experiment, which is created if it does not exist.
        uri: Address of a tracking server or store. None uses `MLFLOW_TRACKING_URI` or, if that
            variable is not set, `mlflow.db` in the working directory.
        name: Name of the run. None uses the job's overrides: in a sweep, those that vary.
        artifacts: Whether to send the summary, the partition and the final model.
    """

    experiment: str = "fedlocal"
    uri: str | None = None
    name: str | None = None
    artifacts: bool = True
    title: ClassVar[str] = "MLflow"
    _client: Any = field(default=None, init=False)
    _id: str = field(default="", init=False)
    _folder: Path = field(default=Path(), init=False)
    _is_restricted: bool = field(default=False, init=False)
    _sent: int = field(default=-1, init=False)

    def __post_init__(self) -> None:
        """Raise ValueError for a kind of store that MLflow does not have."""
        scheme = urlsplit(self.uri or "").scheme.partition("+")[0]
        plugins = {entry.name for entry in entry_points(group="mlflow.tracking_store")}
        if scheme not in STORE_SCHEMES | plugins:
            raise ValueError(
                f"tracking.uri={self.uri} is not an MLflow tracking store; it must begin with one"
                f" of {', '.join(sorted(STORE_SCHEMES - {''}))}, or be a folder"
            )

    def start(
        self, folder: Path, config: dict[str, Any], name: str, group: str | None, resumed: int
    ) -> None:
        """Open a new run, or reopen the run that is resumed, and send any missing rounds.

        Raises:
            RuntimeError: MLflow is not installed.
        """
        self._client = _create_mlflow_client(self.uri)
        self._folder = folder
        self._is_restricted = is_restricted(config)
        saved_id = load_tracker_run_id(folder, "mlflow") if resumed else None
        if saved_id is None:
            self._id = self._create_run(config, self.name or name, group)
            save_tracker_run_id(folder, "mlflow", self._id)
        else:
            self._id = saved_id
            self._client.update_run(saved_id, status="RUNNING")
            self._sent = int(self._client.get_run(saved_id).data.metrics.get("round", 0))
        if CONFIG_LABEL in config:
            # The label of an extended run changes, and a parameter cannot.
            self._client.set_tag(self._id, CONFIG_LABEL, config[CONFIG_LABEL])
        for row in read_metrics_before_resume(folder, resumed, config):
            self.log(row)

    def log(self, row: dict[str, Any]) -> None:
        """Send one round's metrics, unless MLflow already has them. None values are skipped."""
        from mlflow.entities import Metric

        if (step := row["round"]) <= self._sent:
            return
        defined = {key: float(value) for key, value in row.items() if value is not None}
        if step == self._sent + 1:
            # A crash may have left this round partly logged.
            for key in [*defined]:
                if any(one.step == step for one in self._client.get_metric_history(self._id, key)):
                    del defined[key]
        # The round number is logged last, and so marks the round as complete.
        defined["round"] = defined.pop("round")
        timestamp_ms = int(time.time() * 1000)
        metrics = [Metric(key, value, timestamp_ms, step) for key, value in defined.items()]
        self._client.log_batch(self._id, metrics=metrics)

    def finish(self, summary: dict[str, Any] | None) -> None:
        """Send the summary and files, then close the run (as failed if `summary` is None)."""
        if summary is not None:
            self._send_results(summary)
        self._client.set_terminated(self._id, "FAILED" if summary is None else "FINISHED")

    def _create_run(self, config: dict[str, Any], name: str, group: str | None) -> str:
        """Create the run, and the experiment if there is none; returns the run's id."""
        from mlflow.entities import Param

        experiment_id = _get_or_create_experiment(self._client, self.experiment)
        tags = {} if group is None else {"group": group}
        run_id = self._client.create_run(experiment_id, tags=tags, run_name=name).info.run_id
        for batch in _split_into_request_batches(flatten(config), MAX_PARAM_LENGTH):
            self._client.log_batch(run_id, params=[Param(key, text) for key, text in batch])
        return run_id

    def _send_results(self, summary: dict[str, Any]) -> None:
        """Log the summary's non-metric values as tags, and upload the artifacts."""
        from mlflow.entities import RunTag

        metrics = self._client.get_run(self._id).data.metrics
        tags = {key: x for key, x in summary.items() if key not in {*metrics, "config"}}
        for batch in _split_into_request_batches(tags, MAX_TAG_LENGTH):
            self._client.log_batch(self._id, tags=[RunTag(key, text) for key, text in batch])
        files = (MODEL, ADAPTER) if self._is_restricted else ARTIFACT_FILES
        for name in files if self.artifacts else ():
            if (self._folder / name).exists():
                self._client.log_artifact(self._id, str(self._folder / name))


def _get_or_create_experiment(mlflow_client: Any, name: str) -> str:
    """Return the id of the experiment, which is created if there is none."""
    from mlflow.exceptions import MlflowException

    experiment = mlflow_client.get_experiment_by_name(name)
    if experiment is not None:
        return experiment.experiment_id
    try:
        return mlflow_client.create_experiment(name)
    except MlflowException:
        # Another job of the sweep may have created it meanwhile.
        experiment = mlflow_client.get_experiment_by_name(name)
        if experiment is None:
            raise
        return experiment.experiment_id


def _to_valid_key(key: str) -> str:
    """Return a key with the code of each character that MLflow refuses.

    >>> _to_valid_key("loss.weights.>50K")
    'loss.weights._3e_50K'
    """
    return shorten_name(re.sub(r"[^\w./ -]", lambda found: f"_{ord(found[0]):x}_", key))


def _split_into_request_batches(
    values: dict[str, Any], max_value_length: int
) -> Iterator[list[tuple[str, str]]]:
    """Split parameters or tags into lists of (key, text) pairs that are within MLflow's limits."""
    texts = [(_to_valid_key(key), str(value)[:max_value_length]) for key, value in values.items()]
    for start in range(0, len(texts), MAX_BATCH_SIZE):
        yield texts[start : start + MAX_BATCH_SIZE]


def _create_mlflow_client(uri: str | None) -> Any:
    """Create an `MlflowClient` for a tracking URI; raise RuntimeError if MLflow is missing."""
    for key, value in ENVIRONMENT_DEFAULTS.items():
        os.environ.setdefault(key, value)
    try:
        from filelock import FileLock
        from mlflow import MlflowClient
    except ImportError as error:
        raise RuntimeError("not installed; uv pip install 'fedlocal[mlflow]'") from error
    # Use the user id, since a container's user may have no name. On Windows the folder is per user.
    user = os.getuid() if hasattr(os, "getuid") else ""
    # A new store is created in steps, which two jobs of a sweep must not take at once.
    with FileLock(Path(gettempdir()) / f"fedlocal-mlflow-{user}.lock", timeout=120):
        return MlflowClient(uri)
