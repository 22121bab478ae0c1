"""Read and write the event log of a real asynchronous run, and replay it as a clock."""

import csv
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import sha256
from math import inf
from pathlib import Path
from typing import NamedTuple

from fedlocal.rounds.clock.clock import Clock
from fedlocal.utils.reading import read_json, read_text, wrap_parse_errors
from fedlocal.utils.run_layout import ARRIVALS, SUMMARY

HEADER = "seconds,event,client,steps"
_COLUMNS = HEADER.split(",")


class EventKind(StrEnum):
    """What happened to a training request that an asynchronous server sent to a client.

    `DISPATCH` sends the request. It ends with the `ARRIVAL` of the update, or when the server gives
    up on it (`ABANDON`, or `RESET` if the client then continues from its initial state).
    """

    DISPATCH = "dispatch"
    ARRIVAL = "arrival"
    ABANDON = "abandon"
    # The request is abandoned, and the client continues from its initial state.
    RESET = "reset"


class Event(NamedTuple):
    """One line of an asynchronous server's event log.

    Attributes:
        seconds: Measured time of the event.
        kind: What happened to the request.
        client: Id of the client.
        steps: Local steps of the request.
    """

    seconds: float
    kind: EventKind
    client: int
    steps: int


@dataclass(frozen=True)
class RealClock(Clock):
    """Marks an asynchronous run that applies updates in the order in which they really arrive.

    `runtime.arrivals=real` selects this clock. Measured times then replace the simulated ones.
    """


@dataclass(frozen=True)
class StoredClock(RealClock):
    """A clock that replays the recorded events of an earlier asynchronous run.

    Attributes:
        digest: Hash of the events, which identifies them in the stored settings of a run.
        events: The recorded dispatches, arrivals and abandoned requests, in chronological order.
        sizes: Number of training examples of each client; None for a client that never joined.
            Empty if the recorded run has no summary file.
        is_too_short: Whether the replaying run has requested more rounds than were recorded.
    """

    digest: str = ""
    events: tuple[Event, ...] = field(default=(), repr=False, compare=False)
    sizes: tuple[float | None, ...] = field(default=(), repr=False, compare=False)
    is_too_short: bool = field(default=False, repr=False, compare=False)


def has_live_arrivals(clock: Clock) -> bool:
    """Return whether the order of client updates is observed live, not simulated or replayed."""
    return type(clock) is RealClock


def read_arrivals(path: str | Path) -> Clock:
    """Return a clock with which a simulation follows the order of a real asynchronous run.

    Args:
        path: The folder of a run with `runtime.arrivals=real`, or its `arrivals.csv`.

    Raises:
        ValueError: The file is damaged.
        OSError: The file does not exist.
    """
    file = Path(str(path)).expanduser()
    if file.is_dir():
        file /= ARRIVALS
    if not file.exists():
        raise FileNotFoundError(f"no file {file}; only a run with runtime.arrivals=real writes it")
    events = parse_events(read_text(file), file)
    digest = sha256(format_events(events).encode()).hexdigest()[:16]
    return StoredClock(digest=digest, events=tuple(events), sizes=_read_client_sizes(file.parent))


def _read_client_sizes(folder: Path) -> tuple[float | None, ...]:
    """Read each client's number of examples from a run's summary; () without a summary."""
    file = folder / SUMMARY
    with wrap_parse_errors(file, "the summary of a run"):
        sizes = read_json(file).get("client_weights", ()) if file.exists() else ()
        return tuple(None if size is None else float(size) for size in sizes)


def format_events(events: Iterable[Event]) -> str:
    """Format events as the lines of `arrivals.csv`, without the header."""
    return "".join(f"{one.seconds:.3f},{one.kind},{one.client},{one.steps}\n" for one in events)


def parse_events(text: str, file: Path) -> list[Event]:
    """Parse the text of `arrivals.csv`; raise FileRefused for invalid or misordered events."""
    events = list[Event]()
    busy = set[int]()
    with wrap_parse_errors(file, "the order of arrivals"):
        for number, cells in _read_rows(text.split("\n")):
            try:
                event = _parse_event(cells)
            except ValueError as error:
                raise ValueError(f"line {number} is not an event: {error}") from None
            is_earlier = bool(events) and event.seconds < events[-1].seconds
            # A request can be opened only for an idle client, and closed only for a busy one.
            opens_request = event.kind is EventKind.DISPATCH
            if is_earlier or opens_request == (event.client in busy):
                raise ValueError(f"line {number} is out of order; lines were sorted or removed")
            busy ^= {event.client}
            events.append(event)
    return events


def _read_rows(lines: list[str]) -> Iterator[tuple[int, dict[str, str]]]:
    """Yield (line number, cells by column name) for each non-empty data row of `arrivals.csv`."""
    start, separator = _find_header(lines)
    names = _split_line(lines[start].lower(), separator)
    for number, line in enumerate(lines[start + 1 :], start=start + 2):
        if any(row := _split_line(line, separator)):
            cells = dict.fromkeys(_COLUMNS, "") | dict(zip(names, row, strict=False))
            if separator != ",":
                cells["seconds"] = cells["seconds"].replace(",", ".")
            yield number, cells


def _find_header(lines: list[str]) -> tuple[int, str]:
    """Find the header of `arrivals.csv`; return its line index and the column separator.

    Lines above the header, such as a title, are skipped.

    Raises:
        ValueError: No line names each required column exactly once.
    """
    for index, line in enumerate(lines):
        for separator in ",;\t":
            names = _split_line(line.lower(), separator)
            if all(names.count(column) == 1 for column in _COLUMNS):
                return index, separator
    raise ValueError(f"it needs a header that names each of the columns {HEADER} once")


def _split_line(line: str, separator: str) -> list[str]:
    """Split a CSV line into cells without surrounding whitespace."""
    cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    return [cell.strip() for cell in cells]


def _parse_event(cells: dict[str, str]) -> Event:
    """Parse one row, given as cells by column name; raise ValueError for an invalid cell."""
    kind = cells["event"].lower()
    if kind not in list(EventKind):
        raise ValueError(f"event must be one of {', '.join(EventKind)}, got {cells['event']!r}")
    return Event(
        _parse_number(cells, "seconds", minimum=0, must_be_integer=False),
        EventKind(kind),
        int(_parse_number(cells, "client", minimum=0, must_be_integer=True)),
        int(_parse_number(cells, "steps", minimum=1, must_be_integer=True)),
    )


def _parse_number(cells: dict[str, str], column: str, minimum: int, must_be_integer: bool) -> float:
    """Parse a column's cell as a finite number >= `minimum`; an integer if `must_be_integer`."""
    with suppress(ValueError):
        value = float(cells[column])
        if minimum <= value < inf and (value.is_integer() or not must_be_integer):
            return value
    kind = "whole number" if must_be_integer else "number"
    raise ValueError(f"{column} must be a {kind} >= {minimum}, got {cells[column]!r}")
