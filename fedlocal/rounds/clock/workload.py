"""Count the steps, encodings and bytes that a round really takes on ranks or at sites."""

from collections import Counter
from typing import Any, NamedTuple

import numpy as np

from fedlocal.rounds.ledger import RoundRecord
from fedlocal.utils.arrays import FloatArray, IntArray

# Key of the workload in a run's summary.
WORKLOAD_KEY = "workload"
# The runtimes that a clock can be fitted to, with the names of their processes.
PROCESS_NAMES = {"distributed": "ranks", "deployed": "sites"}


class Workload(NamedTuple):
    """The sizes of a run's model and messages, from which a fitted clock predicts round times.

    They supplement the ledger, and are equal in all runtimes. A range is [minimum, maximum] bytes.

    Attributes:
        model: Number and dtype of the trained parameters, and a digest of all shapes.
        batch_size: The distinct batch sizes; "0" for full batches.
        clients: Number of clients.
        step: Names of the components that compute a local step.
        uplink: Kind of the updates' compressor; "" for none.
        downlink: Kind of the broadcast's compressor; "" for none.
        has_states: Whether clients have states, which tie them to a rank.
        ledger_copies: Mean number of receivers for which the ledger counts an upload.
        upload_range: Size of an upload to a server.
        broadcast_range: Size of a broadcast of a server.
        shares_broadcast: Whether one broadcast serves all clients of a site.
        gradient_bytes: Size of a gradient that is exchanged before the local steps; 0 for none.
        message_range: Size of a client's message to another rank; zeros if the ranks send sums.
        sum_bytes: Size of the sum of the updates; 0 if the ranks send messages.
        report_bytes: Size of everything else that a client sends to other ranks after its steps.
        sums_reports: Whether the ranks add up these reports.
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
    """The quantities of one round that take time.

    Attributes:
        exchanges: Number of times that the fixed cost of a round arises.
        steps: Local steps of the busiest process.
        encodings: Messages that are compressed one after another, by kind of compressor.
        early_bytes: Bytes of all processes that travel during the local steps.
        late_bytes: All other bytes.
    """

    exchanges: int
    steps: int
    encodings: Counter[str]
    early_bytes: float
    late_bytes: float


def read_workload(summary: dict[str, Any]) -> Workload:
    """Return the workload in a run's summary; raise ValueError with the reason if it has none."""
    entry = summary.get(WORKLOAD_KEY)
    if isinstance(entry, str):
        raise ValueError(entry)
    if not isinstance(entry, dict) or not entry.keys() >= {*Workload._fields}:
        raise ValueError("the summary has no workload; repeat the run with this version")
    return Workload(*(entry[name] for name in Workload._fields))


def count_load(workload: Workload, record: RoundRecord, runtime: str, processes: int) -> RoundLoad:
    """Count the steps, encodings and bytes of a round on this number of ranks or sites."""
    answered = record.steps > 0
    if not answered.any():
        return RoundLoad(exchanges=1, steps=0, encodings=Counter(), early_bytes=0, late_bytes=0)
    shortest, longest = workload.upload_range
    uploads = np.clip(record.uplink_bytes[answered] / workload.ledger_copies, shortest, longest)
    if runtime == "distributed":
        process_ids = (record.clients if workload.has_states else answered.cumsum()) % processes
        early, late = _count_rank_bytes(workload, uploads, processes)
        exchanges = 1
    else:
        process_ids = _find_sites(record.clients, workload.clients, processes)
        early = 0.0
        late = _count_site_bytes(workload, uploads, record.downlink_bytes, process_ids)
        exchanges = 2 if workload.gradient_bytes else 1
    encodings = Counter[str]()
    if workload.uplink:
        encodings[workload.uplink] += int(np.bincount(process_ids[answered]).max())
    if workload.downlink:
        encodings[workload.downlink] += 1 if workload.shares_broadcast else workload.clients
    steps = int(np.bincount(process_ids, record.steps).max())
    return RoundLoad(exchanges, steps, encodings, early_bytes=early, late_bytes=late)


def _count_rank_bytes(
    workload: Workload, upload_bytes: FloatArray, num_ranks: int
) -> tuple[float, float]:
    """Return the bytes that ranks exchange during the local steps, and all their other bytes.

    `upload_bytes` are the bytes of each client's upload. Among N ranks a message travels N - 1 times,
    and a sum twice as often.
    """
    omitted = workload.upload_range[1] - upload_bytes
    shortest, longest = workload.message_range
    updates = float(np.maximum(longest - omitted, shortest).sum()) + 2 * workload.sum_bytes
    reports = workload.report_bytes * (2 if workload.sums_reports else len(upload_bytes))
    total = (num_ranks - 1) * (updates + reports + 2 * workload.gradient_bytes)
    early = (num_ranks - 1) * updates if workload.overlaps else 0.0
    return early, total - early


def _count_site_bytes(
    workload: Workload, upload_bytes: FloatArray, downlink_bytes: IntArray, sites: IntArray
) -> float:
    """Return the bytes to and from the server, which also relays the models of gossip."""
    shortest, longest = workload.broadcast_range
    broadcasts = np.clip(downlink_bytes - workload.gradient_bytes, shortest, longest)
    if workload.shares_broadcast:
        broadcasts = np.array([broadcasts[sites == site].max() for site in np.unique(sites)])
    gradients = workload.gradient_bytes * (len(upload_bytes) + len(broadcasts))
    return float(upload_bytes.sum() + broadcasts.sum() + gradients)


def _find_sites(clients: IntArray, num_clients: int, num_sites: int) -> IntArray:
    """Return the site of each of these clients; sites hold consecutive blocks of clients."""
    sizes = num_clients // num_sites + (np.arange(num_sites) < num_clients % num_sites)
    return np.searchsorted(sizes.cumsum(), clients, side="right")
