"""`fedlocal.read_checkpoint` gives the model that a run would end with at its checkpoint."""

from copy import deepcopy

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import fedlocal
import strategies
from tests.support.run_folders import digests

pytestmark = pytest.mark.extended


def build_model():
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Tanh(), nn.Linear(3, 3))
    model[3].weight = model[0].weight
    return model


def train(folder, strategy, model=None, **options):
    x = torch.arange(72.0).sin().reshape(4, 6, 3)
    clients = [(part, part.argmax(1)) for part in x]
    model = model or build_model()
    return fedlocal.simulate(model, clients, strategy, 2, resume=folder, device="cpu", **options)


@pytest.mark.parametrize(
    "strategy",
    [
        strategies.fedavg(0.1, 2),
        strategies.fedacg(0.1, 2),
        strategies.fedexp(0.1, 2),
        fedlocal.Method(lr=0.1, period=2),
    ],
)
def test_a_call_of_simulate_needs_no_model(tmp_path, strategy):
    result = train(tmp_path, strategy)
    before = digests(tmp_path)
    saved = fedlocal.read_checkpoint(tmp_path)
    torch.testing.assert_close(saved.state_dict(), result.model.state_dict(), rtol=0, atol=0)
    assert saved.history == result.history
    for tensor in saved.state_dict().values():
        tensor.zero_()
    assert saved.state_dict()["0.weight"].any() and digests(tmp_path) == before


@pytest.mark.parametrize("strategy", [strategies.fedavg(0.1, 2), fedlocal.Method(lr=0.1, period=2)])
def test_the_model_supplies_frozen_parameters(tmp_path, strategy):
    model = build_model()
    model[0].bias.requires_grad_(False)
    result = train(tmp_path, strategy, deepcopy(model))
    assert "0.bias" not in fedlocal.read_checkpoint(tmp_path).state_dict()
    weights = fedlocal.read_checkpoint(tmp_path, model).state_dict()
    torch.testing.assert_close(weights, result.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    "name",
    "choco_sgd cocod_sgd cser d_psgd easgd fedexp halos hierarchical_fedavg ifca sparta".split(),
)
def test_unnamed_weights_give_the_same_global_model(tmp_path, name):
    model = nn.Linear(3, 3).double()
    result = train(tmp_path, getattr(strategies, name)(0.1), model, runtime="loop")
    path = tmp_path / "checkpoint/state.pt"
    torch.save(torch.load(path) | {"weights": None}, path)
    weights = fedlocal.read_checkpoint(tmp_path, model).state_dict()
    torch.testing.assert_close(weights, result.model.state_dict(), rtol=1e-12, atol=1e-15)


def test_the_weights_take_no_second_copy_in_the_file(tmp_path):
    train(tmp_path, strategies.fedavg(0.1, 2), nn.Linear(3, 20_000))
    content = torch.load(tmp_path / "checkpoint/state.pt")
    _, (_, (_, ((_, (_, _, (_, (anchor, *_)), *_)), *_))) = content["checkpoint"]
    assert content["weights"]["weight"].data_ptr() == anchor.data_ptr()


class Alone(fedlocal.Method):
    keeps_models = True

    def broadcast(self, server, client_id):
        return None


@pytest.mark.parametrize("strategy", [strategies.fedproto(0.1, 2), Alone(lr=0.1, period=2)])
def test_a_run_without_a_global_model_has_a_history(tmp_path, strategy):
    train(tmp_path, strategy)
    saved = fedlocal.read_checkpoint(tmp_path)
    assert len(saved.history) == 2
    with pytest.raises(ValueError, match="has no global model"):
        saved.state_dict()


@pytest.mark.parametrize(
    "given", ["strategy=choco_sgd", pytest.param("runtime=flower", marks=pytest.mark.slow)]
)
def test_a_run_of_the_command_gives_its_model_file(cli, given):
    settings = "dataset=synthetic model=logistic K=4 rounds=2 checkpoint.keep=true"
    assert cli(*settings.split(), given, "hydra.run.dir=run").code == 0
    weights = fedlocal.read_checkpoint("run").state_dict()
    torch.testing.assert_close(weights, load_file("run/model.safetensors"), rtol=0, atol=0)


def test_a_missing_or_damaged_checkpoint_is_refused(tmp_path):
    with pytest.raises(FileNotFoundError, match="has no checkpoint"):
        fedlocal.read_checkpoint(tmp_path)
    (tmp_path / "checkpoint").mkdir()
    (tmp_path / "checkpoint/state.pt").write_bytes(b"cut")
    with pytest.raises(ValueError, match=r"cannot read .*state.pt as a checkpoint"):
        fedlocal.read_checkpoint(tmp_path)
