"""Append the events of a run to `arrivals.csv`, each before it takes effect."""

import os
from pathlib import Path

from fedlocal.rounds.clock.arrivals import HEADER, Event, format_events, read_events
from fedlocal.utils.files.reading import FileRefused, read_text, wrap_parse_errors
from fedlocal.utils.files.writing import fsync_folder, write_atomically


class EventFile:
    """The on-disk log of an asynchronous run's events, such as sent requests and arrived updates.

    Each event is written before it takes effect. The log may thus hold events that the latest
    checkpoint lacks, which a resumed run replays.
    """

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
        fsync_folder(path.parent)

    def append(self, event: Event) -> None:
        """Store an event durably."""
        with self._path.open("ab") as file:
            file.write(format_events([event]).encode())
            file.flush()
            os.fsync(file.fileno())
        self.events.append(event)


def _read_complete_events(path: Path) -> list[Event]:
    """Read an asynchronous run's event log, and remove a last line that a crash left incomplete.

    The event on such a line has never taken effect.
    """
    with wrap_parse_errors(path, "the order of arrivals", "restore it"):
        text = read_text(path)
    write_atomically(path, text[: text.rfind("\n") + 1])
    return read_events(path)
