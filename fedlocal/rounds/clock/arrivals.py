"""Read and write the event log of a real asynchronous run, and replay it as a clock."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import sha256
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.rounds.clock.clock import Clock
from fedlocal.utils.files.reading import read_json, wrap_parse_errors
from fedlocal.utils.files.run_layout import ARRIVALS, SUMMARY

HEADER = "seconds,event,client,steps"
_COLUMNS = HEADER.split(",")


class EventKind(StrEnum):
    """The stages of a training request that an asynchronous server sent to a client.

    `DISPATCH` sends the request. It ends with the `ARRIVAL` of the update, or when the server gives
    up on it (`ABANDON`, or `RESET` if the client then continues from its initial state).
    """

    DISPATCH = "dispatch"
    ARRIVAL = "arrival"
    ABANDON = "abandon"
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
    events = read_events(file)
    digest = sha256(format_events(events).encode()).hexdigest()[:16]
    summary = file.parent / SUMMARY
    with wrap_parse_errors(summary, "the summary of a run"):
        weights = read_json(summary).get("client_weights", ()) if summary.exists() else ()
        sizes = tuple(None if size is None else float(size) for size in weights)
    return StoredClock(digest=digest, events=tuple(events), sizes=sizes)


def format_events(events: Iterable[Event]) -> str:
    """Format events as the lines of `arrivals.csv`, without the header."""
    return "".join(f"{one.seconds:.3f},{one.kind},{one.client},{one.steps}\n" for one in events)


def read_events(file: Path) -> list[Event]:
    """Read `arrivals.csv`; raise FileRefused for invalid or misordered events."""
    # Reports import this module, and must start without torch.
    from fedlocal.data.tables.files.frames import read_table_file

    sheet = read_table_file(file, encoding="utf-8", names=_COLUMNS)
    frame = sheet.frame.rename(columns=str.lower)
    events = list[Event]()
    busy = set[int]()
    with wrap_parse_errors(file, "the order of arrivals"):
        names = [name.removesuffix(".1") for name in frame]
        if any(names.count(column) != 1 for column in _COLUMNS):
            raise ValueError(f"it needs a header that names each of the columns {HEADER} once")
        for row, cells in enumerate(frame.to_dict("records")):
            try:
                event = _parse_event(cells)
            except ValueError as error:
                raise ValueError(f"line {sheet.find_line(row)} is not an event: {error}") from None
            is_earlier = bool(events) and event.seconds < events[-1].seconds
            # A request can be opened only for an idle client, and closed only for a busy one.
            opens_request = event.kind is EventKind.DISPATCH
            if is_earlier or opens_request == (event.client in busy):
                line = sheet.find_line(row)
                raise ValueError(f"line {line} is out of order; lines were sorted or removed")
            busy ^= {event.client}
            events.append(event)
    return events


def _parse_event(cells: dict[str, Any]) -> Event:
    """Parse one row, given as cells by column name; raise ValueError for an invalid cell."""
    kind = str(cells["event"]).lower()
    if kind not in list(EventKind):
        raise ValueError(f"event must be one of {', '.join(EventKind)}, got {cells['event']!r}")
    return Event(
        _parse_number(cells, "seconds", minimum=0, must_be_integer=False),
        EventKind(kind),
        int(_parse_number(cells, "client", minimum=0, must_be_integer=True)),
        int(_parse_number(cells, "steps", minimum=1, must_be_integer=True)),
    )


def _parse_number(cells: dict[str, Any], column: str, minimum: int, must_be_integer: bool) -> float:
    """Parse a column's cell as a finite number >= `minimum`; an integer if `must_be_integer`."""
    with suppress(ValueError):
        value = float(cells[column])
        if minimum <= value < inf and (value.is_integer() or not must_be_integer):
            return value
    kind = "whole number" if must_be_integer else "number"
    raise ValueError(f"{column} must be a {kind} >= {minimum}, got {cells[column]!r}")
