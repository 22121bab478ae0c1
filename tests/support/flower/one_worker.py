"""The engine's apps in this process, as with one worker, and crashes at chosen moments."""

import sqlite3
from contextlib import closing
from pathlib import Path
from unittest import mock

import numpy as np
import torch

from fedlocal import Method, load_ledger, read_rows
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.node import held_states, store
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.protocol.records import NO_ROUND
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.flower.server_app import app as server_app
from fedlocal.runs import driver
from fedlocal.runs.checkpoints import checkpoint
from fedlocal.utils.files.reading import read_json

SMALL = "runtime=flower dataset=synthetic model=logistic K=6 H=2 rounds=9 lr=0.05"
STATEFUL_METHODS = [
    "strategy=vrl_sgd",
    "strategy=scaffold participation=0.5",
    "strategy=double_compression",
    "strategy=fedavg uplink=topk participation=0.7 faults=dropout",
    # The guard returns clients to their earlier states.
    "strategy=scaffold guard=skip guard.factor=1.05",
    "strategy=choco_sgd",
    "strategy=tests.support.flower.one_worker.Remembering participation=0.7",
]


class Remembering(Method):
    """FedAvg whose clients keep and log the sum of their trained models."""

    def train(self, client, message):
        reply = super().train(client, message)
        flat = torch.nn.utils.parameters_to_vector(client.model.parameters()).detach()
        client.state["sum"] = client.state.get("sum", 0) + flat
        client.log(remembered=float(client.state["sum"].sum()))
        return reply


class Crash(Exception):
    """Stands for the death of the engine's processes."""


def run_on_workers(folder: Path, overrides: str, nodes: int = 1, workers: int = 1, **options):
    """Run or resume a job with new processes, which hold nothing."""
    config = {
        "overrides": overrides,
        "folder": str(folder),
        "nodes": str(folder / "checkpoint/nodes"),
        "workers": workers,
    }
    try:
        run_in_process(server_app, client_app, nodes, config, **options)
    finally:
        clear_node_caches()


def run_until_crash(moment: int | None, *arguments, **options) -> int:
    """Crash before or after the write with this number; return the number of moments passed."""
    passed = 0

    def pass_moment():
        nonlocal passed
        passed += 1
        if moment is not None and passed > moment:
            raise Crash

    def watch(owner, name):
        function = getattr(owner, name)

        def call(*given):
            pass_moment()
            result = function(*given)
            pass_moment()
            return result

        return mock.patch.object(owner, name, call)

    with (
        watch(store._FileStore, "write"),
        watch(held_states.WorkerMemory, "add"),
        watch(checkpoint.Journal, "append_rounds"),
        watch(driver, "save_checkpoint"),
        # Each state of a checkpoint gets a transaction of its own.
        mock.patch.object(held_states, "_WRITE_BYTES", 1),
    ):
        try:
            run_on_workers(*arguments, **options)
        except Crash, NodesMissing:
            assert moment is not None and passed > moment
    return passed


def list_stored_states(folder: Path) -> set[tuple[int, int]]:
    """Return the client and the round of each state in the nodes' files."""
    found = set()
    for path in folder.glob("checkpoint/nodes/*/*.sqlite"):
        with closing(sqlite3.connect(path)) as database:
            if database.execute("PRAGMA user_version").fetchone()[0]:
                found.update(database.execute("SELECT id, round FROM states WHERE kind = 'client'"))
    return found


def list_checkpointed_states(folder: Path) -> set[tuple[int, int]]:
    """Return the client and the round of each state that the server's checkpoint names."""
    saved = checkpoint.load_checkpoint(folder / "checkpoint", torch.device("cpu"))
    counted = [] if saved is None else saved.progress.state.clients.counted.tolist()
    return {(client, index) for client, index in enumerate(counted) if index != NO_ROUND}


def assert_same_results(ours: Path, theirs: Path) -> None:
    """Compare the models' bits, all rows apart from their times, and the ledgers."""

    def read(folder):
        rows = [row | {"wall_seconds": None} for row in read_rows(folder)]
        summary = read_json(folder / "summary.json")
        records = load_ledger(folder / "ledger.npz").records
        return summary["params_sha256"], rows, records

    np.testing.assert_equal(read(ours), read(theirs))


def check_random_crashes(seed: int, folder: Path, monkeypatch, device: str) -> None:
    """Crash a random job three times, and compare it with one that writes every round."""
    rng = np.random.default_rng(seed)
    method = STATEFUL_METHODS[seed % len(STATEFUL_METHODS)]
    line = f"{SMALL} {method} device={device} seed={seed} checkpoint.every={rng.integers(2, 5)}"
    nodes = int(rng.integers(1, 4))
    if rng.random() < 0.6:
        monkeypatch.setattr("fedlocal.vectors.running_sums.MAX_STACK_ELEMENTS", 10)
    if rng.random() < 0.4:
        # Only some of the states fit.
        monkeypatch.setattr(held_states.HoldingStore, "_capacity", int(rng.integers(3000, 20000)))
    run_on_workers(folder / "every", line, nodes, workers=2)
    moments = run_until_crash(None, folder / "calm", line, nodes)
    assert_same_results(folder / "calm", folder / "every")
    for _ in range(3):
        # A run may continue on a machine with another number of workers.
        workers = int(rng.choice([1, 1, 1, 2]))
        run_until_crash(int(rng.integers(moments // 2)), folder / "run", line, nodes, workers)
        assert list_checkpointed_states(folder / "run") <= list_stored_states(folder / "run")
    run_on_workers(folder / "run", line, nodes)
    assert_same_results(folder / "run", folder / "every")
