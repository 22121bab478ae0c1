"""The state of a node outlives its process, and not for ever."""

import json
import os
import time
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from fedlocal.flower.node.store import load_records, save_records
from fedlocal.migrations.deployment import read_earlier_node_states
from fedlocal.rounds.run_state import ClientState, PersonalState
from fedlocal.utils.files.reading import FileRefused
from fedlocal.vectors.trees import leaves

RECORDS = {
    "kept": ArrayRecord({"000": Array(np.arange(3.0))}),
    "rounds": ConfigRecord({"run": "a"}),
}


def test_records_come_back_and_those_of_old_runs_go(tmp_path):
    save_records(RecordDict(RECORDS), tmp_path / "old.npz")
    save_records(RecordDict(RECORDS), tmp_path / "recent.npz")
    long_ago = time.time() - 31 * 24 * 3600
    os.utime(tmp_path / "old.npz", (long_ago, long_ago))
    save_records(RecordDict(RECORDS), tmp_path / "new.npz")
    assert {path.name for path in tmp_path.iterdir()} == {"recent.npz", "new.npz"}
    found = load_records(tmp_path / "new.npz")
    assert found["rounds"]["run"] == "a"
    assert found["kept"]["000"].numpy().tolist() == [0, 1, 2]
    assert len(load_records(tmp_path / "none.npz")) == 0


def test_a_damaged_file_is_one_line(tmp_path):
    path = tmp_path / "a.npz"
    save_records(RecordDict(RECORDS), path)
    path.write_bytes(path.read_bytes()[:-40])
    with pytest.raises(FileRefused, match="as the state of a node"):
        load_records(path)


@pytest.mark.parametrize("is_personalized", [False, True])
@pytest.mark.parametrize("stored_inner", [(), (torch.zeros(2), torch.zeros(2))])
def test_format_4_loses_the_optimizer_states_that_each_round_resets(
    tmp_path, is_personalized, stored_inner
):
    def build_state(inner):
        correction, params, buffers, anchor = torch.arange(1.0, 5.0).reshape(4, 1)
        personal = PersonalState(params, inner, buffers) if is_personalized else PersonalState()
        return ClientState(inner, correction, (), (), personal), anchor

    stored = [leaf.expand(2, *leaf.shape) for leaf in leaves(build_state(stored_inner))]
    rounds = {"run": "a", "older": [-1], "newer": [3], "anchor": [3]}
    np.savez(
        tmp_path / "a.npz",
        configs=json.dumps({"rounds": rounds, "arrays": ["kept"], "format": 4}),
        **{f"kept/{number:03}": leaf.numpy() for number, leaf in enumerate(stored)},
    )
    state, anchor = build_state(())
    node = SimpleNamespace(
        clients=np.array([7]),
        model_indices=np.array([0]),
        initial_client_state=state,
        initial_global_model=anchor,
    )
    states = read_earlier_node_states(tmp_path, "a", node, load_records, leaves)
    assert {key: np.frombuffer(data, np.float32).tolist() for key, data in states.items()} == {
        ("client", 7, 3): [1, 2, 3] if is_personalized else [1],
        ("model", 0, 3): [4],
    }


def test_the_earlier_states_of_a_method_are_read_by_client_and_round(tmp_path):
    arrays = {"2 0": Array(np.frombuffer(b"old", np.uint8)), "2 5": Array(np.zeros(0, np.uint8))}
    save_records(RecordDict({"method states": ArrayRecord(arrays)}), tmp_path / "a.npz")
    states = read_earlier_node_states(tmp_path, "a", None, load_records, leaves)
    assert states == {("client", 2, 0): b"old", ("client", 2, 5): b""}
