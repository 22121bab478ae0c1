"""A site's privacy budget: a Rényi filter whose record is in the node's folder.

The filter adds up the Rényi divergences of all requests at one order, and refuses a request that
would take the sum past the budget. This is valid even if each request depends on earlier replies.

    Feldman and Zrnic. Individual Privacy Accounting via a Rényi Filter. 2021.
"""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from math import fsum
from pathlib import Path
from typing import Any

from fedlocal.flower.limits.settings import Limits
from fedlocal.flower.protocol.handshake import RENYI_ORDERS, RemainingBudget, compute_step_rdp_cost
from fedlocal.flower.protocol.refusals import BudgetSpent, Declined
from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.files.checksums import digest_json
from fedlocal.utils.files.reading import FileRefused, read_json, wrap_parse_errors
from fedlocal.utils.files.writing import OWNER_ONLY_MODE, write_atomically

BUDGET_FILE = "budget.json"
# Holds the number of charged requests, which shows that the record is missing or an older copy.
COUNTER_FILE = ".budget-requests"
_RESTORE_ADVICE = "restore its latest copy; a new record would forget what the site has released"

BudgetRecord = dict[str, Any]


def charge_privacy_budget(
    limits: Limits, run_token: str, noise_multiplier: float, sampling_rate: float, steps: int
) -> None:
    """Deduct the privacy cost of DP-SGD steps from a site's budget, and save its budget file.

    Each step samples each example with the probability `sampling_rate`.

    Raises:
        BudgetSpent: The steps would exceed the budget; nothing is charged.
        Declined: The budget file cannot be read or written.
    """
    folder = Path(limits.folder)
    with _decline_on_file_error(), _lock_folder(folder) as descriptor:
        record = _load_budget_record(limits)
        cost = steps * compute_step_rdp_cost(record["order"], noise_multiplier, sampling_rate)
        epsilon_before = _compute_epsilon(record, limits, 0)
        epsilon_after = _compute_epsilon(record, limits, cost)
        if not (cost > 0 and epsilon_after <= limits.epsilon):
            raise BudgetSpent(
                f"its budget allow.epsilon={limits.epsilon:g} does not cover {steps} more steps,"
                f" which would raise its epsilon from {epsilon_before:.3g} to {epsilon_after:.3g}"
            )
        # Requests with the same run, noise and sampling rate accumulate in one entry.
        key = {"run": run_token, "noise": noise_multiplier, "sampling_rate": sampling_rate}
        entry = next((one for one in record["charges"] if key.items() <= one.items()), None)
        if entry is None:
            entry = key | {"steps": 0, "divergence": 0.0}
            record["charges"].append(entry)
        entry["steps"] += steps
        entry["divergence"] += cost
        record["requests"] += 1
        stored = {"format": FORMAT} | record
        text = json.dumps(stored | {"checksum": digest_json(stored)}, indent=1)
        for name, content in ((BUDGET_FILE, text), (COUNTER_FILE, record["requests"])):
            write_atomically(folder / name, f"{content}\n", OWNER_ONLY_MODE)
            # A power failure could otherwise undo the renaming.
            os.fsync(descriptor)


def read_remaining_budget(limits: Limits) -> RemainingBudget:
    """Read the unspent part of a site's differential privacy budget from its budget file.

    Raises:
        Declined: The file is damaged, outdated or unreadable, or has been deleted.
    """
    with _decline_on_file_error(), _lock_folder(Path(limits.folder)):
        record = _load_budget_record(limits)
    return RemainingBudget(record["order"], _compute_remaining_rdp_budget(record, limits))


def describe_spent_privacy_budget(limits: Limits) -> str:
    """Summarize the spent privacy budget in one line; raise FileRefused if its file is unusable."""
    with _lock_folder(Path(limits.folder)):
        record = _load_budget_record(limits)
    charges = record["charges"]
    used = fsum(charge["divergence"] for charge in charges)
    remaining = _compute_remaining_rdp_budget(record, limits)
    return (
        f"{100 * used / (used + remaining) if remaining > 0 else 100:.1f} % used;"
        f" epsilon {_compute_epsilon(record, limits):.4g} of {limits.epsilon:g} is spent at delta"
        f" {limits.delta:g} (runs: {len({charge['run'] for charge in charges})}, steps:"
        f" {sum(charge['steps'] for charge in charges)}, Renyi order: {record['order']})"
    )


def choose_renyi_order(epsilon: float, delta: float) -> int:
    """Choose the single Rényi order at which a site accounts for its (epsilon, delta) budget.

    It is the order with the tightest bound for a Gaussian mechanism that spends the whole budget.

    >>> choose_renyi_order(1, 1e-5), choose_renyi_order(8, 1e-5)
    (17, 4)
    """
    from dp_accounting import GaussianDpEvent, get_sigma_gaussian, rdp

    accountant = rdp.RdpAccountant([*RENYI_ORDERS])
    accountant.compose(GaussianDpEvent(get_sigma_gaussian(epsilon, delta)))
    return int(accountant.get_epsilon_and_optimal_order(delta)[1])


def _compute_epsilon(record: BudgetRecord, limits: Limits, extra_divergence: float = 0.0) -> float:
    """Return the epsilon that a site has spent according to its budget record, at `limits.delta`.

    `extra_divergence` is a further Rényi DP cost to include, such as that of a pending request.
    """
    from dp_accounting import rdp

    total = fsum([extra_divergence, *(charge["divergence"] for charge in record["charges"])])
    return float(rdp.compute_epsilon([record["order"]], [total], limits.delta)[0])


def _compute_remaining_rdp_budget(record: BudgetRecord, limits: Limits) -> float:
    """Return the Rényi DP cost that a site can still spend before it reaches `limits.epsilon`."""
    # Except near zero, epsilon is the divergence plus a constant of the order.
    return limits.epsilon - (_compute_epsilon(record, limits, 1.0) - 1.0)


def _load_budget_record(limits: Limits) -> BudgetRecord:
    """Load the file that records a site's privacy spending; start a new record if it never had one.

    Raises:
        FileRefused: The file is damaged, has been deleted, or was replaced by an older copy.
    """
    path = Path(limits.folder, BUDGET_FILE)
    counter = Path(limits.folder, COUNTER_FILE)
    if not os.path.lexists(path):
        if os.path.lexists(counter):
            raise FileRefused(f"the budget record {path} is missing; {_RESTORE_ADVICE}")
        order = choose_renyi_order(limits.epsilon, limits.delta)
        return {"order": order, "requests": 0, "charges": []}
    with wrap_parse_errors(path, "a budget record", _RESTORE_ADVICE):
        stored = read_json(path)
        checksum = stored.pop("checksum")
        record = upgrade("budget", stored, path)
        if checksum != digest_json(stored):
            raise ValueError("its checksum is wrong")
        if counter.exists() and record["requests"] < int(counter.read_bytes()):
            raise ValueError("it lacks the latest requests")
    return record


@contextmanager
def _lock_folder(folder: Path) -> Iterator[int]:
    """Hold an exclusive lock on a folder, and yield its file descriptor; POSIX only."""
    import fcntl

    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _decline_on_file_error() -> Iterator[None]:
    """Turn errors of the privacy budget file in the `with` block into a refusal of the request.

    The error is printed at the site. The server gets only the generic text of a `Declined` error.
    """
    try:
        yield
    except (FileRefused, OSError) as error:
        print(error, flush=True)
        raise Declined(
            "its budget record is damaged, missing or cannot be written; the site's own log gives"
            " the reason"
        ) from error
