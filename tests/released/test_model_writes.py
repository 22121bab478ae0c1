"""Runs that version 0.6 computed wrongly resume with the correction, and name its first round."""

import shutil

import pytest
import torch
from torch.nn import functional as F

from fedlocal import models
from fedlocal.config.build import build
from fedlocal.config.compose import compose
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from fedlocal.runs.checkpoints.corrections import list_correction_warnings
from fedlocal.runs.checkpoints.fault_conditions import can_trigger_legacy_bugs
from fedlocal.utils.torch_private import has_forward_hook
from tests.released.stored_model_writes import MODELS, count_stored_rounds, train
from tests.support.released import find_stored
from tests.support.usercode import plain
from tests.support.usercode.writers import make_clients

pytestmark = pytest.mark.extended


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(find_stored("78d0e80/model_writes"), tmp_path / "runs")


@pytest.mark.filterwarnings("ignore:forward changes the attribute")
@pytest.mark.parametrize("name", MODELS)
def test_only_the_first_resume_of_a_custom_model_warns(name, folder, caplog):
    for rounds in (3, 4):
        assert len(train(name, folder, rounds).history) == rounds
    (warning,) = [line for line in caplog.messages if "before 0.7" in line]
    assert f"may change after round {count_stored_rounds(name)}," in warning


@pytest.mark.parametrize("name", ["logistic", "mlp", "mlp model.batch_norm=true"])
def test_a_built_in_model_warns_only_with_16_bits(name):
    sim = build(compose(f"model={name} K=2 rounds=1 runtime=loop").cfg).strategy_simulation
    assert list_correction_warnings(sim, initial_progress(sim), "0.6.0") == []
    sim.objective.model.bfloat16()
    (warning,) = list_correction_warnings(sim, initial_progress(sim), "0.6.0")
    assert warning.startswith("may differ from earlier jobs")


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


def test_only_a_users_hook_makes_a_built_in_network_suspect():
    model = models.torchvision((1, 32, 32), 10, name="squeezenet1_1")
    assert has_forward_hook(model) and not can_trigger_legacy_bugs(model)
    model.register_forward_hook(lambda *_: None)
    assert can_trigger_legacy_bugs(model)
