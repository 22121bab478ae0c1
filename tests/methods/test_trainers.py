"""Lightning, Transformers' Trainer and Opacus in a `Method` equal plain loops, and resume."""

import tempfile
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import fedlocal
from fedlocal.runs.warnings_file import read_warnings
from tests.support.methods.plain_loop import average_states
from tests.support.methods.problem import (
    TEST,
    assert_close,
    create_mlp,
    draw_clients,
    drop_times,
    load_example,
    read_column,
    run,
)

# The libraries give advice. fedlocal's warnings are read from the run's folder.
pytestmark = pytest.mark.filterwarnings("ignore")


def train_plainly(model, optimize, compute_loss, steps, clip=None):
    """Return the weights after three rounds with full batches."""
    server = deepcopy(model)
    for _ in range(3):
        states = []
        for x, y in draw_clients():
            client = deepcopy(server)
            optimizer = optimize(client.parameters())
            for _ in range(steps):
                optimizer.zero_grad()
                compute_loss(client, x, y).backward()
                if clip:
                    nn.utils.clip_grad_norm_(client.parameters(), clip)
                optimizer.step()
            states.append(client.state_dict())
        server.load_state_dict(average_states(states))
    return dict(server.named_parameters())


def check_resume(train, steps):
    with tempfile.TemporaryDirectory() as folder:
        train(rounds=1, resume=folder)
        resumed = train(rounds=2, resume=folder)
        assert read_warnings(Path(folder)) == {}
    assert drop_times(resumed) == drop_times(train(rounds=2))
    assert read_column(resumed, "period") == [steps] * 2
    return resumed


@pytest.mark.extended
@pytest.mark.parametrize("keeps_models", [False, True])
def test_lightning(keeps_models, monkeypatch):
    example = load_example("lightning_method")
    monkeypatch.setattr(example.WithLightning, "keeps_models", keeps_models)
    model = example.Classifier((5,), 3)
    model.net = create_mlp(nn.Tanh(), nn.BatchNorm1d(8))
    model.net[0].bias.requires_grad_(False)
    train = partial(run, example.WithLightning(0.01, 3), model)
    check_resume(train, 3)
    if not keeps_models:
        optimize = partial(torch.optim.AdamW, lr=0.01)
        expected = train_plainly(model, optimize, lambda net, *pair: net.training_step(pair, 0), 3)
        assert_close(dict(train(batch_size=None).model.named_parameters()), expected)


class WithLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = create_mlp()

    def forward(self, x, labels):
        return {"loss": F.cross_entropy(self.net(x), labels)}


def list_rows(x, y):
    return [{"x": one, "labels": label} for one, label in zip(x, y, strict=True)]


@pytest.mark.extended
def test_transformers_trainer():
    train = partial(
        run,
        load_example("trainer_method").WithTrainer(0.01, 3),
        WithLoss(),
        [list_rows(*pair) for pair in draw_clients()],
        test=list_rows(*TEST),
        forward=lambda model, batch: model(**batch)["loss"],
    )
    check_resume(train, 3)
    optimize = partial(torch.optim.AdamW, lr=0.01, weight_decay=0)
    expected = train_plainly(WithLoss(), optimize, lambda net, x, y: net(x, y)["loss"], 3, clip=1)
    assert_close(dict(train(batch_size=None).model.named_parameters()), expected)


@dataclass
class WithOpacus(fedlocal.Method):
    noise: float = 1.0
    clip: float = 1.0

    def setup_client(self, client):
        from opacus.accountants import RDPAccountant

        client.state["accountant"] = RDPAccountant()

    def train(self, client, message):
        from opacus import PrivacyEngine

        client.model.load_state_dict(message)
        engine = PrivacyEngine()
        engine.accountant = client.state["accountant"]
        model, optimizer, loader = engine.make_private(
            module=client.model,
            optimizer=client.optimizer(),
            data_loader=client.loader(),
            noise_multiplier=self.noise,
            max_grad_norm=self.clip,
        )
        for x, y in loader:
            optimizer.zero_grad()
            client.loss(model(x), y).backward()
            optimizer.step()
        client.count_steps(len(loader))
        if client.id == 1:
            client.log(accounted=sum(steps for *_, steps in engine.accountant.history))
        return client.model.state_dict()


def test_opacus():
    pytest.importorskip("opacus", reason=".ci/run installs Opacus for this test")
    resumed = check_resume(partial(run, WithOpacus()), 5)
    assert read_column(resumed, "accounted") == [5, 10]
    optimize = partial(torch.optim.SGD, lr=0.1)
    expected = train_plainly(
        create_mlp(), optimize, lambda net, x, y: F.cross_entropy(net(x), y), 1
    )
    found = run(WithOpacus(noise=0, clip=1e6), batch_size=None)
    assert_close(dict(found.model.named_parameters()), expected)
