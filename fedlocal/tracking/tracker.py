"""The tracker interface, what trackers may receive, and how a resumed run continues its log.

If a process is killed, a tracker may lack the last rounds, or have only a part of one round.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any, ClassVar, Protocol

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.report.disclosure import PUBLIC_SETS, select_public_values
from fedlocal.report.runs import read_rows
from fedlocal.utils.files.run_layout import METRICS_CSV, TRACKING_IDS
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


def restrict_config(config: dict[str, Any], public_sets: Sequence[str] | None) -> dict[str, Any]:
    """Return the trackers' configuration, marked if only the scores of `public_sets` may follow."""
    if public_sets is None:
        return config
    return config | {"privacy": config["privacy"] | {PUBLIC_SETS: [*public_sets]}}


def is_restricted(config: Mapping[str, Any]) -> bool:
    """Return whether the trackers of a run get no partition, and no measurement of its clients."""
    return isinstance(config.get("privacy"), Mapping) and PUBLIC_SETS in config["privacy"]


def select_disclosed(values: dict[str, Any], config: Mapping[str, Any]) -> dict[str, Any]:
    """Return those entries of a row or a summary that the run's trackers may receive."""
    if not is_restricted(config):
        return values
    return select_public_values(values, config["privacy"][PUBLIC_SETS])


def read_metrics_before_resume(
    folder: Path, completed_rounds: int, config: dict[str, Any]
) -> list[dict[str, Any]]:
    """Return the metrics of the rounds that a run had completed before it was resumed.

    These are the first `completed_rounds` rows of metrics.csv in the run's `folder`, or [] if there
    is no such file. Trackers use them to log rounds that they missed in a crash, so they have only
    the columns that the trackers' `config` discloses.
    """
    if not (completed_rounds and (folder / METRICS_CSV).exists()):
        return []
    return [select_disclosed(row, config) for row in read_rows(folder)[:completed_rounds]]
