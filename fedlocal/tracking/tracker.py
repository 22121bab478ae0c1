"""The tracker interface, and the ids by which a resumed run continues its log at a service."""

import json
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any, ClassVar, Protocol

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.files.run_layout import TRACKING_IDS
from fedlocal.utils.files.writing import delete_file, write_atomically

# Keys that the configuration of a job gains: its label without the seed, by which runs can
# be grouped, and the name that lists all of its overrides.
CONFIG_LABEL = "config_label"
FULL_NAME = "full_name"
# Characters of a group in W&B. MLflow takes 250 for a name.
MAX_NAME_LENGTH = 128


class Tracker(Protocol):
    """Interface of an experiment tracker. Methods that a subclass does not define do nothing."""

    def start(
        self, folder: Path, config: dict[str, Any], name: str, group: str | None, resumed: int
    ) -> None:
        """Start logging a new run, or continue the log of a resumed run.

        Args:
            folder: Path of the run's folder.
            config: Resolved configuration of the run.
            name: Name of the run.
            group: Name of the run's sweep, if any.
            resumed: Number of rounds that an earlier process has logged, 0 in a new run.
        """

    def log(self, row: dict[str, Any]) -> None:
        """Log the metrics of one finished round.

        Args:
            row: The round's row of `metrics.csv`, by column name. Undefined metrics are None.
        """

    def finish(self, summary: dict[str, Any] | None) -> None:
        """Close the log, after all files of the run have been written.

        Args:
            summary: Contents of `summary.json`, or None if the run failed or was interrupted.
        """


class Service(Tracker, Protocol):
    """A tracker that can be selected with `tracking=`, such as W&B or MLflow.

    Its methods may raise exceptions: `TrackerGroup` catches them, so the run continues.

    Attributes:
        title: Name of the service in warnings.
    """

    title: ClassVar[str]


@dataclass
class NoTracker(Service):
    """Tracker that logs nothing, so the metrics are written only to `metrics.csv`."""

    title: ClassVar[str] = "no tracker"


def shorten_name(name: str) -> str:
    """Return a name within the limit of all trackers; a digest keeps long names distinct."""
    digest = sha256(name.encode(errors="backslashreplace")).hexdigest()[:8]
    return name if len(name) <= MAX_NAME_LENGTH else f"{name[: MAX_NAME_LENGTH - 12]}... {digest}"


def save_tracker_run_id(folder: Path, service: str, run_id: str) -> None:
    """Record in a run's folder the id that a tracking service, such as "wandb", uses for the run.

    A resumed run reads the id to continue the same log. The file is replaced atomically.
    """
    _save_run_ids(folder, _load_run_ids(folder) | {service: run_id})


def load_tracker_run_id(folder: Path, service: str) -> str | None:
    """Read from a run's folder the id that a tracking service uses for the run; None if unsaved."""
    return _load_run_ids(folder).get(service)


def save_tracker_name(folder: Path, name: str) -> None:
    """Record the name of a job beside its ids; a run without ids needs none."""
    if run_ids := _load_run_ids(folder):
        _save_run_ids(folder, run_ids | {"name": name})


def load_tracker_name(folder: Path) -> str | None:
    """Return the name that a run began with; None if it stored none."""
    # The trackers report a damaged file.
    with suppress(ValueError, KeyError, TypeError):
        return _load_run_ids(folder)["name"]


def delete_tracker_run_ids(folder: Path) -> None:
    """Delete the W&B and MLflow run ids saved in a folder, so that a new run cannot reuse them."""
    delete_file(folder / TRACKING_IDS)


def _load_run_ids(folder: Path) -> dict[str, str]:
    """Return {service: run id} as saved in a run's folder; {} if there is no file."""
    path = folder / TRACKING_IDS
    return upgrade("tracking", json.loads(path.read_bytes()), path) if path.exists() else {}


def _save_run_ids(folder: Path, run_ids: dict[str, str]) -> None:
    content = {"format": FORMAT} | run_ids
    write_atomically(folder / TRACKING_IDS, json.dumps(content, indent=2) + "\n")
