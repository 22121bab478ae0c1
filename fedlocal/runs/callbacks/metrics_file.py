"""Write metrics.csv, one row as soon as each round ends.

`rounds/metrics.py` computes its columns.
"""

import csv
from pathlib import Path
from typing import Any, TextIO

from fedlocal.runs.callbacks.base import Callback, Snapshot


class MetricsFile(Callback):
    """Callback that writes each round's metrics to a CSV file; undefined values are empty cells."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: TextIO | None = None
        self._writer: csv.DictWriter[str] | None = None

    def __enter__(self) -> MetricsFile:
        self._file = self._path.open("w", newline="", encoding="utf-8")
        return self

    def __exit__(self, *error: object) -> None:
        if self._file is not None:
            self._file.close()

    def on_start(self, run: Snapshot) -> None:
        """Open the file, and write the rows of the rounds that a resumed run has completed."""
        self.__enter__()
        for row in run.history:
            self.log(row)

    def on_round(self, run: Snapshot) -> None:
        row = run.row
        if self._writer is None or row.keys() <= {*self._writer.fieldnames}:
            self.log(row)
            return
        # A hook of a `fedlocal.Method` has added a column, so the header changes.
        self.on_end(run)
        self._writer = None
        self.on_start(run)

    def on_end(self, run: Snapshot) -> None:
        """Close the file."""
        self.__exit__()

    def log(self, row: dict[str, Any]) -> None:
        """Append one round's metrics. The keys of the first row become the header."""
        assert self._file is not None, "use this as a context manager"
        if self._writer is None:
            self._writer = csv.DictWriter(self._file, fieldnames=list(row))
            self._writer.writeheader()
        self._writer.writerow(row)
        self._file.flush()
