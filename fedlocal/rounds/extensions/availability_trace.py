"""Client availability from a trace file of the times at which each client was online."""

import io
import pickle
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from math import inf
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.tables.files.frames import read_table_file
from fedlocal.data.tables.files.packing import EXCEL_MAGIC, PARQUET_MAGIC
from fedlocal.rounds.extensions.availability import Availability
from fedlocal.slots import Strategy
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.checks import check_number
from fedlocal.utils.files.reading import (
    FileRefused,
    read_decompressed_bytes,
    read_json,
    read_text,
    wrap_parse_errors,
)
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import Tree

log = get_logger(__name__)

COLUMNS = ["client", "start", "end"]
# Seconds by which rounding may miss the start of an interval.
TOLERANCE = 1e-6


@dataclass(frozen=True, eq=False, repr=False)
class Trace(Availability):
    """Client availability that replays N recorded intervals during which devices were online.

    Attributes:
        name: Name of the file, for messages.
        entries: Index of the recorded device that each interval belongs to, [N], ascending.
        starts: Simulated second at which each interval begins, [N].
        ends: Second at which each interval ends, [N].
        periods: Seconds after which each interval repeats, [N]; infinity for never.
        count: Number of recorded devices; client i follows device i modulo `count`. None if the
            device indices are the client ids themselves.
    """

    name: str
    entries: IntArray
    starts: FloatArray
    ends: FloatArray
    periods: FloatArray
    count: int | None = None

    def __post_init__(self) -> None:
        """Raise ValueError for an empty trace or invalid intervals."""
        super().__post_init__()
        is_invalid = ~((self.starts >= 0) & (self.ends > self.starts) & (self.ends < inf))
        late = self.ends > self.periods
        if len(self.entries) == 0:
            raise FileRefused(f"{self.name}: no client is ever available")
        if is_invalid.any():
            start = self.starts[is_invalid][0]
            end = self.ends[is_invalid][0]
            raise FileRefused(
                f"{self.name}: a client is available from second {start:g} to {end:g}; each start"
                " must be >= 0 and before its end"
            )
        if late.any():
            raise FileRefused(
                f"{self.name}: a client is available until second {self.ends[late][0]:g}, and the"
                f" trace repeats after {self.periods[late][0]:g}; availability.repeat_seconds must"
                f" be {self.ends.max():g} or more"
            )

    def __repr__(self) -> str:
        """Return the name with a digest of the times, which identifies the run."""
        digest = sha256()
        for array in (self.entries, self.starts, self.ends, self.periods):
            digest.update(np.ascontiguousarray(array).data)
        return f"Trace({Path(self.name).name}, count={self.count}, {digest.hexdigest()[:16]})"

    def check(self, strategy: Strategy, num_clients: int) -> None:
        super().check(strategy, num_clients)
        if self.count is not None:
            if self.count != num_clients:
                log.warning(
                    "%s has %d client%s and the run has %d; the traces are assigned to the clients"
                    " cyclically",
                    self.name,
                    self.count,
                    "s" * (self.count > 1),
                    num_clients,
                )
            return
        if (last := self.entries[-1]) >= num_clients:
            raise ValueError(
                f"{self.name} names client {last}, and the clients are 0 to {num_clients - 1}"
            )
        absent = np.setdiff1d(np.arange(num_clients), self.entries)
        if len(absent):
            more = f" and {len(absent) - 1} more" if len(absent) > 1 else ""
            log.warning(
                "%s has no times for client %d%s: treated as never available",
                self.name,
                absent[0],
                more,
            )

    def available(
        self, state: Tree, clients: IntArray, seed: int, round_index: int, seconds: float
    ) -> IntArray:
        times = np.mod(seconds + TOLERANCE, self.periods)
        online_entries = self.entries[(self.starts <= times) & (times < self.ends)]
        entries = clients if self.count is None else clients % self.count
        return clients[np.isin(entries, online_entries)]

    def wait(self, num_clients: int, seconds: float) -> float:
        """Return the time until the next client becomes available."""
        used = slice(np.searchsorted(self.entries, num_clients))
        pauses = np.mod(self.starts[used] - seconds, self.periods[used])
        pause = pauses[pauses > TOLERANCE].min(initial=inf)
        return float(pause) if pause < inf else self.wait_seconds

    def end(self, num_clients: int, seconds: float) -> str:
        used = slice(np.searchsorted(self.entries, num_clients))
        last = self.ends[used].max(initial=0.0)
        if seconds < last or (self.periods[used] < inf).any():
            return ""
        return (
            f"{self.name} ends at second {last:g}, and no client is available after that;"
            f" availability.repeat_seconds={last:g} repeats it"
        )


def read_availability(
    path: str, repeat_seconds: float | None = None, wait_seconds: float = 1.0
) -> Trace:
    """Read a trace of client availability, with times in seconds from the start of the run.

    Two formats are accepted. The first is a table with the columns client, start and end, and one
    row per interval of availability. The second is FedScale's format, as JSON or pickle: each
    client has the lists `active` and `inactive`, the times at which it becomes available and
    unavailable, and `finish_time`, after which its trace repeats.

    Args:
        path: Path of the trace file.
        repeat_seconds: Time after which the trace repeats. None uses the file's `finish_time`; a
            table then does not repeat.
        wait_seconds: Duration of a round in which no client is available or will become available.

    Raises:
        FileNotFoundError: There is no file at `path`.
        ValueError: The file has another format, or invalid times.
    """
    file = Path(path).expanduser()
    if not file.is_file():
        raise FileNotFoundError(
            f"no file {path}; availability.path is a table with the columns client, start, end"
        )
    if repeat_seconds is not None:
        check_number("availability.repeat_seconds", repeat_seconds, above=0)
    head = read_decompressed_bytes(file)[:4]
    if head.startswith(b"\x80"):
        advice = "only dictionaries, lists and numbers are read; write them as JSON"
        with wrap_parse_errors(file, "a pickled trace", advice):
            content = _RestrictedUnpickler(io.BytesIO(read_decompressed_bytes(file))).load()
        columns, count = _parse_fedscale_trace(file, content)
    elif head not in (EXCEL_MAGIC, PARQUET_MAGIC) and read_text(file).lstrip().startswith("{"):
        columns, count = _parse_fedscale_trace(file, read_json(file))
    else:
        columns, count = _read_table_trace(file)
    entries, starts, ends, periods = columns
    order = np.argsort(entries, kind="stable")
    if repeat_seconds is not None:
        periods = np.full(len(entries), float(repeat_seconds))
    return Trace(
        name=path,
        entries=entries[order],
        starts=starts[order],
        ends=ends[order],
        periods=periods[order],
        count=count,
        wait_seconds=wait_seconds,
    )


# The entry, start, end and period of each interval; see `Trace`.
IntervalColumns = tuple[IntArray, FloatArray, FloatArray, FloatArray]


def _read_table_trace(file: Path) -> tuple[IntervalColumns, int | None]:
    """Read the clients' online intervals from a table with the columns client, start and end.

    Returns:
        The intervals, which never repeat, and the number of distinct client names. That number is
        None if the table gives integer client ids.

    Raises:
        FileRefused: A column or a cell is missing or invalid.
    """
    frame = read_table_file(file, encoding="utf-8", names=COLUMNS).frame
    names = [str(name).lower() for name in frame]
    if names == ["column 1", "column 2", "column 3"]:
        names = COLUMNS
    if missing := [name for name in COLUMNS if name not in names]:
        raise FileRefused(
            f"{file}: there is no column {' or '.join(missing)}; a trace of availability has"
            f" client, start and end, and this file {', '.join(map(str, frame))}"
        )
    clients, starts, ends = (frame.iloc[:, names.index(name)] for name in COLUMNS)
    for name, column in (("start", starts), ("end", ends)):
        if column.dtype.kind not in "if":
            raise FileRefused(
                f"{file}: the column {name} has {str(column.iloc[0])!r}; it must have seconds from"
                " the start of the run"
            )
    if any(column.hasnans for column in (clients, starts, ends)):
        raise FileRefused(f"{file}: a row has no client, start or end")
    has_integer_ids = clients.dtype.kind == "i"
    ids = clients.to_numpy() if has_integer_ids else clients.factorize()[0]
    if ids.min() < 0:
        raise FileRefused(f"{file} names client {ids.min()}, but client ids start at 0")
    periods = np.full(len(ids), inf)
    columns = ids.astype(np.int64), starts.to_numpy(np.float64), ends.to_numpy(np.float64), periods
    count = None if has_integer_ids else int(ids.max()) + 1
    return columns, count


def _parse_fedscale_trace(file: Path, file_content: Any) -> tuple[IntervalColumns, int]:
    """Convert the content of a FedScale trace to online intervals and its number of clients."""
    entries: list[int] = []
    times: list[tuple[float, float, float]] = []
    advice = "it needs for each client the lists active and inactive, and finish_time"
    with wrap_parse_errors(file, "a trace of availability", advice):
        if not isinstance(file_content, Mapping) or not file_content:
            raise ValueError("no clients")
        for entry, device in enumerate(file_content.values()):
            arrivals = _parse_sorted_numbers(device["active"])
            departures = _parse_sorted_numbers(device["inactive"])
            period = _parse_sorted_numbers([device["finish_time"]])[0]
            # A client whose first event is a departure starts online. One may never depart.
            if departures.min(initial=inf) < arrivals.min(initial=inf):
                arrivals = np.append(0.0, arrivals)
            end_times = np.append(departures, period)[
                np.searchsorted(departures, arrivals, side="right")
            ]
            entries += [entry] * len(arrivals)
            times += zip(
                arrivals.tolist(), end_times.tolist(), [float(period)] * len(arrivals), strict=True
            )
    starts, ends, periods = np.array(times, dtype=np.float64).reshape(-1, 3).T
    return (np.array(entries, dtype=np.int64), starts, ends, periods), len(file_content)


def _parse_sorted_numbers(values: Any) -> FloatArray:
    """Convert a list of numbers to a sorted array; raise ValueError for anything else."""
    if not isinstance(values, list) or not all(type(one) in (int, float) for one in values):
        raise ValueError("a list of numbers was expected")
    return np.sort(np.array(values, dtype=np.float64))


class _RestrictedUnpickler(pickle.Unpickler):
    """Unpickles built-in containers and numbers; it refuses all classes, and so runs no code."""

    def find_class(self, module_name: str, global_name: str, /) -> Any:
        raise pickle.UnpicklingError(f"it holds a {module_name}.{global_name}")
