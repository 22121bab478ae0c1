"""Runs that version 0.6 computed wrongly resume with the correction, and name its first round."""

import shutil
from pathlib import Path

import pytest
import torch
from torch.nn import functional as F

from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from tests.released.stored_model_writes import MODELS, count_stored_rounds, train
from tests.support.usercode import plain
from tests.support.usercode.writers import make_clients

FAULTS = {
    "more_buffers": "the buffer 1.running_mean was treated as constant",
    "more_buffers_personal": "the buffer 1.running_mean was treated as constant",
    "more_buffers_late": "the buffer 1.running_mean was treated as constant",
    "first_buffer": "the buffer shift was treated as constant",
    "first_buffer_ditto": "the buffer shift was treated as constant",
    "parameter": "writes to the parameter weight could be lost",
    "attribute": "the attribute calls did not change in every step",
    "bfloat16": "losses, metrics and sums were computed in 16 bits",
    "assigned": "traced steps lost assignments to count.data",
    "unused": "traced steps skipped unused or repeated BatchNorm calls that update norm.",
    "repeated": "traced steps skipped unused or repeated BatchNorm calls that update norm.",
}


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(Path(__file__).parent / "78d0e80/model_writes", tmp_path / "runs")


@pytest.mark.filterwarnings("ignore:forward changes the attribute")
@pytest.mark.parametrize("name", MODELS)
def test_only_the_first_resume_of_an_affected_run_warns(name, folder, caplog):
    for rounds in (3, 4):
        assert len(train(name, folder, rounds).history) == rounds
    warned = [line for line in caplog.messages if "before 0.7" in line]
    assert len(warned) == (name in FAULTS)
    assert all(
        f"from round {count_stored_rounds(name) + 1} on: {FAULTS[name]}" in line for line in warned
    )


@pytest.mark.parametrize("name", ["more_buffers", "first_buffer"])
def test_a_run_continues_from_its_stored_buffers_as_a_plain_loop_does(name, folder):
    server = load_checkpoint(
        folder / name / "checkpoint", torch.device("cpu")
    ).progress.state.server
    model = plain.seeded(MODELS[name])
    torch.nn.utils.vector_to_parameters(server.anchor[0], model.parameters())
    if name == "more_buffers":
        model[1].running_var.copy_(server.buffers[:4])
        model[1].num_batches_tracked.copy_(server.buffers[4])
    expected = plain.local_sgd(model, make_clients(), F.cross_entropy, rounds=1, size=None)
    assert plain.largest(dict(train(name, folder, 3).model.state_dict()), expected.tensors) < 1e-12
