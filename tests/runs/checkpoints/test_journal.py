"""A checkpoint appends its new rounds to a journal, and a kill at any moment loses nothing."""

from math import inf, isnan, nan

import numpy as np
import pytest
import torch

from fedlocal.rounds.ledger import RoundRecord, append_record
from fedlocal.rounds.progress import Progress
from fedlocal.runs.checkpoints import checkpoint
from fedlocal.runs.checkpoints.checkpoint import (
    Checkpoint,
    Journal,
    load_checkpoint,
    save_checkpoint,
)
from fedlocal.utils.files.reading import FileRefused


def add_round(progress, clients=(0, 1, 2), **row):
    number, ids = len(progress.history), np.array(clients, np.int64)
    progress.history.append({"round": number + 1, "loss": 0.1, "acc": None} | row)
    record = RoundRecord(number, ids, ids + 1, 2 * ids, 3 * ids, delay=int(number == 2))
    append_record(progress.records, record)


def save(folder, progress, journal=None):
    save_checkpoint(folder, Checkpoint((), progress), journal)


def load(folder):
    return load_checkpoint(folder, torch.device("cpu")).progress


@pytest.fixture
def progress():
    return Progress((), [], [])


def test_appended_rounds_come_back_exactly(tmp_path, progress):
    journal = Journal()
    for clients in [(0, 1), (0, 1), (), (), (2,), (2,), (0, 1, 2)]:
        add_round(progress, clients, loss=np.float32(0.1), acc=inf)
        save(tmp_path, progress, journal)
        loaded = load(tmp_path)
        assert loaded.history == progress.history
        np.testing.assert_equal(loaded.records, progress.records)
        assert all(record.clients.dtype == np.int64 for record in loaded.records)
    assert loaded.records[0].clients is loaded.records[1].clients
    assert {path.name for path in tmp_path.iterdir()} == {"state.pt", "journal-1.jsonl"}


def test_a_late_checkpoint_writes_as_much_as_an_early_one(tmp_path, progress):
    def count_bytes(rounds):
        while len(progress.history) < rounds - 1:
            add_round(progress, range(50))
        save(tmp_path, progress, journal)
        before = (tmp_path / "journal-1.jsonl").read_bytes()
        add_round(progress, range(50))
        save(tmp_path, progress, journal)
        added = (tmp_path / "journal-1.jsonl").read_bytes().removeprefix(before)
        return len(added) + (tmp_path / "state.pt").stat().st_size

    journal = Journal()
    early = count_bytes(200)
    assert count_bytes(2000) < 1.05 * early


def test_a_new_column_of_earlier_rows_is_stored(tmp_path, progress):
    journal = Journal()
    add_round(progress)
    save(tmp_path, progress, journal)
    progress.history[0]["new"] = None
    add_round(progress, new=nan)
    save(tmp_path, progress, journal)
    first, second = (row["new"] for row in load(tmp_path).history)
    assert first is None and isnan(second) and len([*tmp_path.iterdir()]) == 2


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_kill_after_the_journal_leaves_the_last_checkpoint(
    tmp_path, progress, monkeypatch, is_resumed
):
    journal = Journal()
    add_round(progress)
    save(tmp_path, progress, journal)
    add_round(progress, loss=9.0)
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(checkpoint, "write_atomically", lambda *_: 1 / 0)
        save(tmp_path, progress, Journal() if is_resumed else journal)
    resumed = load(tmp_path)
    assert resumed.history == progress.history[:1]
    add_round(resumed, loss=2.0)
    save(tmp_path, resumed)
    assert load(tmp_path).history == resumed.history and len([*tmp_path.iterdir()]) == 2


@pytest.mark.parametrize("damage", ["is missing", "is wrong"])
def test_a_damaged_journal_is_named(tmp_path, progress, damage):
    add_round(progress)
    save(tmp_path, progress)
    path = tmp_path / "journal-1.jsonl"
    path.write_bytes(path.read_bytes().replace(b"0.1", b"0.2"))
    if damage == "is missing":
        path.unlink()
    with pytest.raises(FileRefused, match=f"journal-1.jsonl {damage}"):
        load(tmp_path)
