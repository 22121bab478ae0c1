"""The state of a node outlives its process, and not for ever."""

import json
import os
import time

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from fedlocal.flower.node import NodeState
from fedlocal.flower.node_file import load_records, save_records
from fedlocal.flower.records import decode_node_state, encode_node_state
from fedlocal.rounds.run_state import ClientState, PersonalState
from fedlocal.utils.reading import FileRefused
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
        states = ClientState(inner, correction, (), (), personal)
        return NodeState(np.zeros((2, 1), int), states, anchor, np.zeros(1, int))

    path = tmp_path / "a.npz"
    save_records(encode_node_state("a", build_state(stored_inner)), path)
    with np.load(path) as archive:
        members = dict(archive)
    configs = json.loads(str(members["configs"])) | {"format": 4}
    np.savez(path, **members | {"configs": json.dumps(configs)})
    state = decode_node_state(load_records(path), "a", build_state(()))
    values = [leaf.item() for leaf in leaves((state.states, state.anchor))]
    assert values == ([1, 2, 3, 4] if is_personalized else [1, 4])
