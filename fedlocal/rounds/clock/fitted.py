"""The clock that predicts the real time of rounds on ranks or at sites, and its file."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path
from typing import Any

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.rounds.clock.clock import Clock
from fedlocal.rounds.clock.workload import PROCESS_NAMES, RoundLoad, Workload, count_round_load
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.reading import read_json, wrap_parse_errors

# The keys of the file besides its format.
_FIELD_TYPES = {
    "runtime": str,
    "processes": int,
    "model": str,
    "batch_size": str,
    "clients": int,
    "step": str,
    "seconds_per_round": int | float,
    "seconds_per_step": int | float,
    "bandwidth_bytes": int | float,
    "seconds_per_encoding": dict,
}


@dataclass(frozen=True, kw_only=True)
class FittedClock(Clock):
    """A clock that predicts wall-clock round times, fitted to measured runs.

    It is valid for one model, batch size, runtime and number of processes. All processes are
    assumed to share one network link.

    Attributes:
        runtime: "distributed" or "deployed".
        processes: Number of distributed ranks, or of deployed machines (sites).
        model: Number and dtype of the trained parameters, and a digest of all shapes.
        batch_size: The distinct batch sizes of the measured runs; "0" for full batches.
        clients: Number of clients of the measured runs.
        step: Names of the components that computed the measured local steps.
        seconds_per_round: Fixed cost of a round, which includes the latency.
        seconds_per_step: Time of one client's local step.
        bandwidth_bytes: Bytes per second of all processes and both directions together.
        seconds_per_encoding: Time to compress and decode a message, by kind of compressor.
        workload: Model and message sizes of the run whose times are predicted; None until `bind`
            sets them.
    """

    runtime: str
    processes: int
    model: str
    batch_size: str
    clients: int
    step: str
    seconds_per_round: float = 0.0
    seconds_per_step: float = 0.0
    latency_seconds: float = 0.0
    bandwidth_bytes: float = inf
    seconds_per_encoding: Mapping[str, float] = field(default_factory=dict, hash=False)
    workload: Workload | None = field(default=None, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Raise ValueError for an unknown runtime, or a term that is not one valid number."""
        if self.runtime not in PROCESS_NAMES or not 1 <= self.processes < 1 << 20:
            raise ValueError(
                f"runtime must be {' or '.join(PROCESS_NAMES)}, and processes their number, got"
                f" {self.runtime!r} and {self.processes}"
            )
        if not _is_non_bool_instance(self.bandwidth_bytes, int | float):
            raise ValueError(
                "a fitted clock has one shared link, so clock.bandwidth_bytes must be one number"
                f" of bytes per second, such as 12.5e6 for 100 Mbit/s; got {self.bandwidth_bytes!r}"
            )
        times = {"seconds_per_round": self.seconds_per_round, **self.seconds_per_encoding}
        for name, seconds in times.items():
            if not (_is_non_bool_instance(seconds, int | float) and 0 <= seconds < inf):
                raise ValueError(f"{name} must be a finite time >= 0, got {seconds!r}")
        super().__post_init__()

    def bind(self, workload: Workload) -> FittedClock:
        """Return a copy that times this workload; raise ValueError if the fit does not cover it."""
        for name in ("model", "batch_size"):
            if getattr(workload, name) != getattr(self, name):
                raise ValueError(
                    f"the clock was fitted to another {name}: {getattr(self, name)}, not"
                    f" {getattr(workload, name)}; fit a clock to runs with this {name}"
                )
        for link, kind in (("uplink", workload.uplink), ("downlink", workload.downlink)):
            if kind and kind not in self.seconds_per_encoding:
                raise ValueError(
                    f"the clock was fitted without the compressor {kind}; add a short"
                    f" {self.runtime} run with this {link}, and repeat fedlocal-clock"
                )
        return replace(self, workload=workload)

    def describe_extrapolation(self, workload: Workload) -> str:
        """Return a warning if a run's local steps differ from the measured ones; else ""."""
        if (workload.step, workload.clients) == (self.step, self.clients):
            return ""
        return (
            f"the clock has measured local steps of {self.step} with K={self.clients}, and assumes"
            f" the same time for those of {workload.step} with K={workload.clients}"
        )

    def on_batches(self, examples: IntArray, batch_size: int | None) -> FittedClock:
        """Return this clock, whose steps were measured with the run's batch size."""
        return self

    def charge_gradients(self, count: float) -> FittedClock:
        """Return this clock, whose steps were measured with all of their gradients."""
        return self

    def seconds(self, record: RoundRecord, seed: int) -> float:
        """Return the predicted duration of a round, without an evaluation."""
        if self.workload is None:
            raise ValueError(
                "a fitted clock needs more than a ledger; pass it to simulate, or use"
                " fedlocal-report --clock FILE"
            )
        load = count_round_load(self.workload, record, self.runtime, self.processes)
        return max(self.predict_seconds(load), record.duration_bounds[0])

    def predict_seconds(self, load: RoundLoad) -> float:
        """Return the duration of a round with this load."""
        encoding = sum(self.seconds_per_encoding[kind] * n for kind, n in load.encodings.items())
        steps = max(load.steps * self.seconds_per_step, load.early_bytes / self.bandwidth_bytes)
        transfer = load.late_bytes / self.bandwidth_bytes
        return load.exchanges * self.seconds_per_round + encoding + steps + transfer


def write_clock(clock: FittedClock, path: Path) -> None:
    """Write a fitted clock as the JSON file that `read_clock` reads."""
    entries = {"format": FORMAT} | {key: getattr(clock, key) for key in _FIELD_TYPES}
    write_atomically(path, json.dumps(entries, indent=2) + "\n")


def read_clock(path: str | Path, bandwidth_bytes: float | None = None) -> FittedClock:
    """Read a clock that `fedlocal-clock` has fitted to real runs, to pass as `clock=`.

    Args:
        path: The file.
        bandwidth_bytes: Bytes per second of the link that all processes share in both directions;
            None keeps the fitted value.

    Raises:
        ValueError: The file is not a fitted clock, or the bandwidth is not a positive number.
        OSError: The file does not exist.
    """
    file = Path(path).expanduser()
    entries = read_json(file)
    with wrap_parse_errors(file, "a fitted clock", "write it with fedlocal-clock"):
        if not isinstance(entries, dict):
            raise ValueError("it is not a JSON object")
        if not _is_non_bool_instance(number := entries.get("format", FORMAT), int):
            raise ValueError(f"format is {number!r}")
        entries = upgrade("clock", entries, file)
        for key, kind in _FIELD_TYPES.items():
            if not _is_non_bool_instance(entries.get(key), kind):
                raise ValueError(f"{key} is {repr(entries[key]) if key in entries else 'missing'}")
        if unknown := entries.keys() - _FIELD_TYPES.keys():
            raise ValueError(f"the key {min(unknown)} is unknown")
        clock = FittedClock(**entries)
    return clock if bandwidth_bytes is None else replace(clock, bandwidth_bytes=bandwidth_bytes)


def _is_non_bool_instance(value: object, expected_type: Any) -> bool:
    """Return `isinstance(value, kind)`, except that a bool never matches."""
    return isinstance(value, expected_type) and not isinstance(value, bool)
