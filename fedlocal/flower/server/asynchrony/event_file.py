"""Append the events of a run to `arrivals.csv`, each before it takes effect."""

import os
from pathlib import Path

from fedlocal.rounds.clock.arrivals import HEADER, Event, format_events, parse_events
from fedlocal.utils.atomic import sync_folder, write_atomically
from fedlocal.utils.reading import FileRefused, explain_parse_errors, read_text


class EventFile:
    """The durable log of an asynchronous run's events, which may be ahead of its checkpoint."""

    def __init__(self, path: Path, applied: int) -> None:
        """Open the log, of which the checkpoint contains `applied` events; 0 starts a new log.

        Raises:
            FileRefused: The file is damaged, or lacks events of the checkpoint.
        """
        self._path = path
        self.events = _read_complete_events(path) if applied else []
        if len(self.events) < applied:
            raise FileRefused(
                f"{path} has {len(self.events)} of the checkpoint's {applied} events; restore it"
            )
        write_atomically(path, f"{HEADER}\n{format_events(self.events)}".encode())
        sync_folder(path.parent)

    def append(self, event: Event) -> None:
        """Store an event durably."""
        with self._path.open("ab") as file:
            file.write(format_events([event]).encode())
            file.flush()
            os.fsync(file.fileno())
        self.events.append(event)


def _read_complete_events(path: Path) -> list[Event]:
    """Return the events, without a last line that a crash has cut off before it took effect."""
    with explain_parse_errors(path, "the order of arrivals", "restore it"):
        text = read_text(path)
    return parse_events(text.rpartition("\n")[0], path)
