"""Pass a signal from the command to the server of its engine, which stops after its round.

The server runs in a thread of another process, where it can handle no signal itself.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread
from typing import Any

from fedlocal.utils.files.writing import write_atomically

# Seconds between two looks of the command at its signals.
_POLL_SECONDS = 0.02


class SignalFile(Sequence[int]):
    """The command's first signal, as the list of `defer_signals` in any process that reads it."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __len__(self) -> int:
        """Return 1 if a signal has arrived, and otherwise 0."""
        return int(self._path.exists())

    def __getitem__(self, index: Any) -> Any:
        """Return the signal's number for the index 0."""
        return ([int(self._path.read_bytes())] if self else [])[index]

    @contextmanager
    def forward(self, pending_signals: Sequence[int]) -> Iterator[Path]:
        """Write the first signal that appears in a list during the block; yield the file's path."""
        has_ended = Event()

        def watch() -> None:
            while not (pending_signals or has_ended.wait(_POLL_SECONDS)):
                pass
            if pending_signals:
                write_atomically(self._path, str(pending_signals[0]))

        watcher = Thread(target=watch, daemon=True)
        watcher.start()
        try:
            yield self._path
        finally:
            has_ended.set()
            watcher.join()
