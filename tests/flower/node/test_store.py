"""A node keeps its states by client, and a round reads and writes only those of its cohort."""

import os
import sqlite3
import time
from contextlib import closing, nullcontext

import psutil
import pytest
from flwr.app import RecordDict

from fedlocal.flower.node import store as node_store
from fedlocal.flower.node.store import MODEL, DamagedState, RecordStore, open_file_store
from fedlocal.flower.protocol.records import CLIENT, NO_ROUND
from fedlocal.utils.files.reading import FileRefused


@pytest.fixture(params=["file", "records"])
def open_store(request, tmp_path):
    records = RecordDict()
    if request.param == "file":
        return lambda run="a": open_file_store(tmp_path, run, dict)
    return lambda run="a": nullcontext(RecordStore(records, run))


def test_a_client_keeps_its_counted_state_and_its_last(open_store):
    def train(index, counted):
        with open_store() as store:
            store.write({(CLIENT, 0, index): bytes([index])}, [(CLIENT, 0, counted)])
        with open_store() as store:
            return [one for one in range(9) if store.read((CLIENT, 0, one)) == bytes([one])]

    with open_store() as store:
        assert store.find_last_round() == NO_ROUND
        store.write({(CLIENT, 1, 0): b"", (MODEL, 0, 8): b"model"}, ())
    assert train(1, NO_ROUND) == [1]
    assert train(2, 1) == [1, 2]
    # The reply of round 2 was lost.
    assert train(4, 1) == [1, 4]
    assert train(4, 1) == [1, 4]
    assert train(5, 4) == [4, 5]
    with open_store() as store:
        assert (store.read((CLIENT, 1, 0)), store.read((MODEL, 0, 8))) == (b"", b"model")
        assert store.find_last_round() == 5
    with open_store("other") as store:
        assert store.read((CLIENT, 1, 0)) is None


def test_a_state_may_exceed_a_value_of_sqlite(tmp_path, monkeypatch):
    monkeypatch.setattr(node_store, "_PART_BYTES", 3)
    with open_file_store(tmp_path, "a", dict) as store:
        for data in (bytes(range(40)), b"shorter"):
            store.write({(CLIENT, 0, 0): data}, ())
            assert store.read((CLIENT, 0, 0)) == data


def test_a_write_that_fails_changes_nothing(tmp_path):
    with open_file_store(tmp_path, "a", lambda: {(CLIENT, 0, 0): b"first"}) as store:
        with pytest.raises(TypeError):
            store.write({(CLIENT, 0, 1): b"second", (CLIENT, 1, 1): None}, [(CLIENT, 0, 9)])
    with open_file_store(tmp_path, "a", dict) as store:
        assert [store.read((CLIENT, 0, index)) for index in (0, 1)] == [b"first", None]


def test_an_interrupted_start_takes_the_first_states_again(tmp_path):
    with pytest.raises(ZeroDivisionError), open_file_store(tmp_path, "a", lambda: 1 / 0):
        pass
    with open_file_store(tmp_path, "a", lambda: {(CLIENT, 0, 0): b"first"}) as store:
        assert store.read((CLIENT, 0, 0)) == b"first"


@pytest.mark.parametrize(("old", "new"), [(b"the state", b"the stale"), (b"SQLite", b"broken")])
def test_damage_is_noticed(tmp_path, old, new):
    with open_file_store(tmp_path, "a", lambda: {(CLIENT, 0, 0): b"the state"}):
        pass
    path = tmp_path / "a.sqlite"
    path.write_bytes(path.read_bytes().replace(old, new))
    with pytest.raises(DamagedState, match="as the state of a node"):
        with open_file_store(tmp_path, "a", dict) as store:
            store.read((CLIENT, 0, 0))


def test_a_later_format_is_refused(tmp_path):
    with closing(sqlite3.connect(tmp_path / "a.sqlite")) as database:
        database.execute("PRAGMA user_version = 99")
    with pytest.raises(FileRefused, match="later version"), open_file_store(tmp_path, "a", dict):
        pass


def test_the_states_of_old_runs_go(tmp_path):
    for run in ("old", "asked", "new"):
        with open_file_store(tmp_path, run, dict):
            pass
        long_ago = time.time() - 31 * 24 * 3600
        if run == "asked":
            for path in tmp_path.iterdir():
                os.utime(path, (long_ago, long_ago))
            with open_file_store(tmp_path, run, dict):
                pass
    assert {path.stem for path in tmp_path.iterdir()} == {"asked", "new"}


@pytest.mark.skipif(not psutil.LINUX, reason="needs Linux's count of bytes")
def test_a_round_moves_no_more_bytes_among_more_clients(tmp_path):
    def count_bytes(num_clients):
        first = {(CLIENT, k, index): bytes(9999) for k in range(num_clients) for index in (0, 1)}
        with open_file_store(tmp_path, str(num_clients), lambda: first):
            before = psutil.Process().io_counters()
        with open_file_store(tmp_path, str(num_clients), dict) as store:
            cohort = [(CLIENT, k, 1) for k in range(0, num_clients, num_clients // 10)]
            store.write({(CLIENT, key[1], 2): store.read(key) for key in cohort}, cohort)
        after = psutil.Process().io_counters()
        return after.read_chars + after.write_chars - before.read_chars - before.write_chars

    assert count_bytes(1000) < 1.3 * count_bytes(100)
