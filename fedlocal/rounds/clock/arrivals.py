"""The real order of an asynchronous run: its events, their file, and the clocks that select it."""

import csv
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import sha256
from math import inf
from pathlib import Path
from typing import NamedTuple

from fedlocal.rounds.clock.clock import Clock
from fedlocal.utils.reading import parsing, read_json, read_text
from fedlocal.utils.run_layout import ARRIVALS, SUMMARY

HEADER = "seconds,event,client,steps"


class EventKind(StrEnum):
    """A dispatch opens a request to a client, and each other kind closes it."""

    DISPATCH = "dispatch"
    ARRIVAL = "arrival"
    ABANDON = "abandon"
    # The request is abandoned, and the client continues from its initial state.
    RESET = "reset"


class Event(NamedTuple):
    """An event at the server, with its measured time and the local steps of its request."""

    seconds: float
    kind: EventKind
    client: int
    steps: int


@dataclass(frozen=True)
class RealClock(Clock):
    """The clock of `runtime.arrivals=real`: measured events replace the simulated times."""


@dataclass(frozen=True)
class StoredClock(RealClock):
    """The events of an earlier run.

    Attributes:
        digest: Identifies the events in a run's record.
        events: The events in their order.
        sizes: The training examples of that run's clients; None for a site that never joined, and
            empty without the run's summary.
    """

    digest: str = ""
    events: tuple[Event, ...] = field(default=(), repr=False, compare=False)
    sizes: tuple[float | None, ...] = field(default=(), repr=False, compare=False)


def is_live(clock: Clock) -> bool:
    """Return whether the sites decide the order of arrivals during the run."""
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
    return StoredClock(digest=digest, events=tuple(events), sizes=_read_sizes(file.parent))


def _read_sizes(folder: Path) -> tuple[float | None, ...]:
    file = folder / SUMMARY
    with parsing(file, "the summary of a run"):
        sizes = read_json(file)["client_weights"] if file.exists() else ()
        return tuple(None if size is None else float(size) for size in sizes)


def format_events(events: Iterable[Event]) -> str:
    """Return the lines of events, without the header."""
    return "".join(f"{one.seconds:.3f},{one.kind},{one.client},{one.steps}\n" for one in events)


def parse_events(text: str, file: Path) -> list[Event]:
    """Return the events in the text of a file; raise FileRefused unless a run can have them."""
    events = list[Event]()
    busy = set[int]()
    with parsing(file, "the order of arrivals"):
        rows = ([cell.strip() for cell in row] for row in csv.reader(text.splitlines()))
        lines = [(number, row) for number, row in enumerate(rows, start=1) if any(row)]
        if not lines or lines[0][1] != HEADER.split(","):
            raise ValueError(f"its first line must be {HEADER}")
        for number, row in lines[1:]:
            event = _parse_event(row)
            if event is None:
                raise ValueError(f"line {number} is not an event of the form {HEADER}")
            is_earlier = bool(events) and event.seconds < events[-1].seconds
            if is_earlier or (event.kind is EventKind.DISPATCH) == (event.client in busy):
                raise ValueError(f"line {number} is out of order; lines were sorted or removed")
            busy ^= {event.client}
            events.append(event)
    return events


def _parse_event(row: list[str]) -> Event | None:
    try:
        seconds, kind, client, steps = row
        event = Event(float(seconds), EventKind(kind), int(client), int(steps))
    except ValueError:
        return None
    return event if 0 <= event.seconds < inf and event.client >= 0 and event.steps > 0 else None
