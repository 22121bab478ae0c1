"""Compute times from a table of measurements, per round and client."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike

from fedlocal.rounds.clock.clock import FloatArray, Law
from fedlocal.utils.reading import FileRefused, read_npy, read_numeric_table, wrap_parse_errors
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


@dataclass(frozen=True)
class Trace(Law):
    """Measured step times: client i in round t uses entry (t, i); rows and columns repeat.

    Attributes:
        rows: A row per round with a number per client.
    """

    rows: tuple[tuple[float, ...], ...]

    def steps(self, count: int, client: int, round_index: int, seed: int) -> FloatArray:
        row = self.rows[round_index % len(self.rows)]
        return np.full(count, row[client % len(row)])

    def check(self, num_clients: int) -> None:
        """Warn if the columns do not match the clients, as in a transposed table."""
        columns = len(self.rows[0])
        if columns != num_clients:
            log.warning(
                "clock: the trace has %d rounds (rows) of %d clients (columns) and the run has %d"
                " clients; the columns are assigned to the clients cyclically",
                len(self.rows),
                columns,
                num_clients,
            )

    @classmethod
    def of(cls, table: ArrayLike) -> Trace:
        """Create a trace from a table of step times, [rounds, clients].

        Raises:
            ValueError: An empty table, another shape, or negative or non-finite times.
        """
        numbers = np.asarray(table, dtype=np.float64)
        if numbers.ndim != 2 or numbers.size == 0:
            raise ValueError(
                "a trace must be a table with a row per round and a column per client, got shape"
                f" {numbers.shape}"
            )
        if not (np.isfinite(numbers) & (numbers >= 0)).all():
            raise ValueError("a trace must hold numbers >= 0 only: seconds of a local step")
        return cls(tuple(tuple(row) for row in numbers.tolist()))


def read_step_times(path: str) -> Trace:
    """Read measured step times from a file, to pass as `Clock(law=...)`.

    Args:
        path: A `.csv` or `.npy` file with one row per round and one column per client. A cell is
            the duration of one local step, in seconds if the clock has `seconds_per_step=1`. Rows
            and columns repeat if the run has more rounds or clients.

    Raises:
        ValueError: The file is not a table of times, or includes row or column indices.
        OSError: The file does not exist.
    """
    file = Path(path)
    if not file.is_file():
        raise FileNotFoundError(f"no file {path}; clock.law.path is a .csv or .npy of step times")
    with wrap_parse_errors(file, "a trace"):
        if path.endswith(".npy"):
            return Trace.of(read_npy(file))
        trace = Trace.of(read_numeric_table(file))
    for kind, row in (("line", trace.rows[0]), ("column", [row[0] for row in trace.rows])):
        if len(row) > 1 and list(row) == list(range(len(row))):
            raise FileRefused(
                f"{path}: the first {kind} is 0, 1, ..., which looks like client or round indices,"
                " not times; write the file without them: to_csv(header=False, index=False)"
            )
    return trace
