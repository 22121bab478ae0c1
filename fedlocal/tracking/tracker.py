"""The tracker interface, and the ids by which a resumed run continues its log at a service."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Protocol

from fedlocal.utils.atomic import write_atomically

FILE = "tracking.json"


class Tracker(Protocol):
    """Records a run while it goes on. A method that a subclass leaves out does nothing."""

    def start(
        self, folder: Path, config: dict[str, Any], name: str, group: str | None, resumed: int
    ) -> None:
        """Open or continues the record.

        Args:
            folder: Path of the run's folder.
            config: Resolved configuration of the run.
            name: Name of the run.
            group: Name of the run's sweep, if any.
            resumed: Number of rounds that an earlier process has logged, 0 in a new run.
        """

    def log(self, row: dict[str, Any]) -> None:
        """Record one finished round, in which undefined quantities are None."""

    def finish(self, summary: dict[str, Any] | None) -> None:
        """Close the record once all files of the run are written; None if the run broke off."""


class Service(Tracker, Protocol):
    """Records a run at a destination of conf/tracking.

    It may raise: `TrackerGroup` keeps its errors from the run.

    Attributes:
        title: Name in warnings.
    """

    title: ClassVar[str]


@dataclass
class NoTracker(Service):
    """Records nothing, so that metrics.csv is the only record."""

    title: ClassVar[str] = "no tracker"


def save_run_id(folder: Path, service: str, run_id: str) -> None:
    """Save the id in one step: a crash leaves the old file or the new one."""
    run_ids = _load(folder) | {service: run_id}
    write_atomically(folder / FILE, json.dumps(run_ids, indent=2) + "\n")


def load_run_id(folder: Path, service: str) -> str | None:
    """Return the saved id, None if there is none."""
    return _load(folder).get(service)


def delete_run_ids(folder: Path) -> None:
    """Delete all ids of a folder, before another run starts in it."""
    (folder / FILE).unlink(missing_ok=True)


def _load(folder: Path) -> dict[str, str]:
    path = folder / FILE
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
