"""The clock that predicts the real time of rounds on ranks or at sites from their workload."""

import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.rounds.clock.clock import Clock
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.files.reading import read_json, wrap_parse_errors
from fedlocal.utils.files.writing import write_atomically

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

# Key of the workload in a run's summary.
WORKLOAD_KEY = "workload"
# The runtimes that a clock can be fitted to, with the names of their processes.
PROCESS_NAMES = {"distributed": "ranks", "deployed": "sites"}


class Workload(NamedTuple):
    """The sizes of a run's model and messages, from which a fitted clock predicts round times.

    The sizes supplement the ledger (the log of each client's bytes and steps), and are equal in all
    runtimes. A rank is a process of a distributed run, and a site is a machine of a deployed run. A
    range is [minimum, maximum] bytes.

    Attributes:
        model: Number and dtype of the trained parameters, and a digest of all shapes.
        batch_size: The distinct batch sizes; "0" for full batches.
        clients: Number of clients.
        step: Names of the components that compute a local step.
        uplink: Kind of the updates' compressor; "" for none.
        downlink: Kind of the broadcast's compressor; "" for none.
        has_states: Whether clients have states, which tie them to a rank.
        ledger_copies: Mean number of times that the ledger counts one upload: once per receiver.
        upload_range: Size of an upload to a server.
        broadcast_range: Size of a broadcast of a server.
        shares_broadcast: Whether one broadcast serves all clients of a site.
        gradient_bytes: Size of a gradient that is exchanged before the local steps; 0 for none.
        message_range: Size of a client's message to another rank; zeros if the ranks send sums.
        sum_bytes: Size of the sum of the updates; 0 if the ranks send messages.
        report_bytes: Size of everything else that a client sends to other ranks after its steps.
        sums_reports: Whether the ranks sum the values of `report_bytes` over the clients, instead
            of sending them for each client.
        overlaps: Whether the ranks' messages or sums travel during the local steps.
    """

    model: str
    batch_size: str
    clients: int
    step: str
    uplink: str
    downlink: str
    has_states: bool
    ledger_copies: float
    upload_range: list[int]
    broadcast_range: list[int]
    shares_broadcast: bool
    gradient_bytes: int
    message_range: list[int]
    sum_bytes: int
    report_bytes: int
    sums_reports: bool
    overlaps: bool


class RoundLoad(NamedTuple):
    """The computation and communication of one round, from which its duration is predicted.

    Attributes:
        exchanges: Number of communication round trips, each of which has a fixed cost.
        steps: Local steps of the busiest process.
        encodings: Number of messages that are compressed one after another, by kind of compressor.
        early_bytes: Bytes of all processes that travel during the local steps.
        late_bytes: Bytes whose transfer does not overlap with the local steps.
    """

    exchanges: int
    steps: int
    encodings: Counter[str]
    early_bytes: float
    late_bytes: float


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
    """Return `isinstance(value, expected_type)`, except that a bool never matches."""
    return isinstance(value, expected_type) and not isinstance(value, bool)


def read_workload(summary: dict[str, Any]) -> Workload:
    """Read the model and message sizes that predict round times from a run's summary.

    Raises:
        ValueError: The summary does not have these sizes; the message says why.
    """
    entry = summary.get(WORKLOAD_KEY)
    if isinstance(entry, str):
        raise ValueError(entry)
    if not isinstance(entry, dict) or not entry.keys() >= {*Workload._fields}:
        raise ValueError("the summary has no workload; repeat the run")
    return Workload(*(entry[name] for name in Workload._fields))


def count_round_load(
    workload: Workload, record: RoundRecord, runtime_name: str, num_processes: int
) -> RoundLoad:
    """Count the local steps, compressions and transferred bytes that set a round's duration.

    `runtime_name` is "distributed" for ranks that communicate directly, or "deployed" for machines
    that communicate through a server. The clients are divided among `num_processes` of these.
    """
    answered = record.steps > 0
    if not answered.any():
        return RoundLoad(exchanges=1, steps=0, encodings=Counter(), early_bytes=0, late_bytes=0)
    shortest, longest = workload.upload_range
    uploads = np.clip(record.uplink_bytes[answered] / workload.ledger_copies, shortest, longest)
    if runtime_name == "distributed":
        process_ids = (record.clients if workload.has_states else answered.cumsum()) % num_processes
        early, late = _count_inter_rank_bytes(workload, uploads, num_processes)
        exchanges = 1
    else:
        process_ids = _map_clients_to_sites(record.clients, workload.clients, num_processes)
        early = 0.0
        late = _count_deployed_round_bytes(workload, uploads, record.downlink_bytes, process_ids)
        exchanges = 2 if workload.gradient_bytes else 1
    encodings = Counter[str]()
    if workload.uplink:
        encodings[workload.uplink] += int(np.bincount(process_ids[answered]).max())
    if workload.downlink:
        encodings[workload.downlink] += 1 if workload.shares_broadcast else workload.clients
    steps = int(np.bincount(process_ids, record.steps).max())
    return RoundLoad(exchanges, steps, encodings, early_bytes=early, late_bytes=late)


def _count_inter_rank_bytes(
    workload: Workload, upload_bytes: FloatArray, num_ranks: int
) -> tuple[float, float]:
    """Count the bytes that the ranks of a distributed run exchange in one round.

    Among N ranks, a client's message travels N - 1 times and an all-reduced sum 2 (N - 1) times.
    `upload_bytes` holds the size of each client's upload.

    Returns:
        The bytes whose transfer overlaps with the local steps, and the remaining bytes.
    """
    omitted = workload.upload_range[1] - upload_bytes
    shortest, longest = workload.message_range
    updates = float(np.maximum(longest - omitted, shortest).sum()) + 2 * workload.sum_bytes
    reports = workload.report_bytes * (2 if workload.sums_reports else len(upload_bytes))
    total = (num_ranks - 1) * (updates + reports + 2 * workload.gradient_bytes)
    early = (num_ranks - 1) * updates if workload.overlaps else 0.0
    return early, total - early


def _count_deployed_round_bytes(
    workload: Workload, upload_bytes: FloatArray, downlink_bytes: IntArray, client_sites: IntArray
) -> float:
    """Count the bytes that a deployed run's server sends and receives in one round.

    Gossip messages count too, because the server relays them. `upload_bytes` has an entry for each
    client that replied, and the other arrays for each client of the round. The clients of one site
    may share a broadcast.
    """
    shortest, longest = workload.broadcast_range
    broadcasts = np.clip(downlink_bytes - workload.gradient_bytes, shortest, longest)
    if workload.shares_broadcast:
        broadcasts = np.array(
            [broadcasts[client_sites == site].max() for site in np.unique(client_sites)]
        )
    gradients = workload.gradient_bytes * (len(upload_bytes) + len(broadcasts))
    return float(upload_bytes.sum() + broadcasts.sum() + gradients)


def _map_clients_to_sites(clients: IntArray, num_clients: int, num_sites: int) -> IntArray:
    """Return the index of the machine (site) that hosts each of the client ids `clients`.

    The ids 0 to `num_clients` - 1 are divided into `num_sites` consecutive, nearly equal blocks.
    """
    sizes = num_clients // num_sites + (np.arange(num_sites) < num_clients % num_sites)
    return np.searchsorted(sizes.cumsum(), clients, side="right")
