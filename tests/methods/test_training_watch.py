"""Warnings of training that bypasses the run, and the learning rates that a run reports."""

import warnings
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

import fedlocal
from fedlocal.slots.inner import SGD, CosineRate, Momentum
from strategies import fedavg
from tests.support.methods.hooks import fit, observe
from tests.support.methods.problem import (
    TEST,
    create_mlp,
    draw_clients,
    read_column,
    run,
)

pytestmark = pytest.mark.extended

CLIENTS = draw_clients()


@dataclass
class Bypassing(fedlocal.Method):
    lr: float = 0.2
    data: str = "loader"
    stated: int = 0
    reads_rate: bool = True
    is_manual: bool = False

    def train(self, client, message):
        model = client.model
        model.load_state_dict(message)
        sources = {"loader": client.loader, "dataset": lambda: DataLoader(client.dataset, 6)}
        batches = sources.get(self.data, lambda: [TEST])()
        rate = self.lr / 2 if self.reads_rate else 0.01
        if self.is_manual:
            for x, _ in batches:
                model[0].weight.data += rate * x.mean()
        else:
            fit(model, batches, torch.optim.SGD(model.parameters(), rate))
        client.count_steps(self.stated)
        return model.state_dict()


@pytest.mark.each_value
@pytest.mark.parametrize("is_manual", [False, True])
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, []),
        ({"data": "dataset", "stated": 2}, []),
        ({"data": "dataset"}, ["counted steps"]),
        ({"data": "own", "stated": 1}, ["run's data"]),
        ({"reads_rate": False}, ["run's lr"]),
        ({"data": "own", "reads_rate": False}, ["counted steps", "run's data", "run's lr"]),
        ({"stated": 2}, ["twice"]),
    ],
)
def test_one_warning_names_what_train_bypasses(settings, expected, is_manual, caplog):
    run(Bypassing(**settings, is_manual=is_manual))
    causes = "counted steps", "run's data", "run's lr", "twice"
    assert [cause for cause in causes if cause in caplog.text] == expected
    assert len(caplog.messages) == bool(expected)


def test_the_server_may_read_the_rate(caplog):
    class Sending(fedlocal.Method):
        def broadcast(self, server, client_id):
            return self.lr / 3

        def train(self, client, message):
            fit(client.model, client.loader(), torch.optim.SGD(client.model.parameters(), message))
            return client.model.state_dict()

    run(Sending())
    assert caplog.messages == []


def test_a_sampler_or_a_schedule_that_is_not_followed_is_named(caplog):
    sampler = WeightedRandomSampler(range(30), 14)
    clients = [DataLoader(TensorDataset(*CLIENTS[1]), 4, sampler=sampler)]
    run(Bypassing(), clients=clients)
    assert caplog.messages == []
    run(Bypassing(data="dataset", stated=5), clients=clients)
    assert "without the WeightedRandomSampler" in caplog.text
    observe(lambda c: (c.lr, [*c.loader()]), inner=SGD(CosineRate(0.1, 10), "reset"))
    assert "at one value of client.lr" in caplog.text


def test_a_look_at_one_batch_does_not_count_another_loader(caplog):
    def train(client):
        next(iter(client.loader()))
        fit(client.model, DataLoader(client.dataset, 2), client.optimizer())

    observe(train)
    assert "without counted steps" in caplog.text


@pytest.mark.parametrize("convert_rates", [list, np.array])
def test_each_client_may_have_its_rate(convert_rates):
    class PerClient(fedlocal.Method):
        def train(self, client, message):
            rate = self.lr[client.id]
            if convert_rates is list:
                return fedlocal.Method(rate).train(client, message)
            client.model.load_state_dict(message)
            fit(client.model, client.batches(), torch.optim.SGD(client.model.parameters(), rate))
            return client.model.state_dict()

    result = run(PerClient(convert_rates([0.25] * 4), 2))
    assert read_column(result, "train_loss") == read_column(
        run(fedlocal.Method(0.25, 2)), "train_loss"
    )


class Scaled(fedlocal.Method):
    def setup_client(self, client):
        client.state["scaler"] = torch.amp.GradScaler("cpu", 2.0**40, backoff_factor=2.0**-16)

    def train(self, client, message):
        client.model.load_state_dict(message)
        optimizer = client.optimizer()
        scaler = client.state["scaler"]
        for x, y in client.batches():
            scaler.scale(client.loss(client.model(x).half(), y)).backward()
            scaler.step(optimizer)
            scaler.update()
        return client.model.state_dict()


@pytest.mark.parametrize("keeps_models", [False, True])
def test_a_scaler_may_skip_the_first_rounds(keeps_models, monkeypatch, caplog):
    monkeypatch.setattr(Scaled, "keeps_models", keeps_models)
    train = partial(run, Scaled(period=1), inner=Momentum(0.1, momentum=0.9))
    first, second, third = read_column(train(), "train_loss")
    assert first == second > third and caplog.messages == []
    train(rounds=2)
    assert "never took a step, so momentum=0.9 had no effect" in caplog.text


@dataclass
class Decaying(fedlocal.Method):
    factors: tuple = (1, 1)
    gamma: float = 0.5

    def train(self, client, message):
        pairs = zip(client.model[::2], self.factors, strict=True)
        groups = [{"params": one.parameters(), "lr": x * client.lr} for one, x in pairs]
        optimizer = client.optimizer(groups)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, self.gamma)
        for batch in client.batches():
            fit(client.model, [batch], optimizer)
            scheduler.step()
        return client.model.state_dict()


@pytest.mark.parametrize(
    ("factors", "gamma", "rate"),
    [((1, 1), 0.5, 0.375), ((0.1, 1), 1, 0.5), ((4, 1), 0.5, 0.375), ((0.5, 0.5), 1, 0.25)],
)
def test_the_column_lr_has_the_rates_that_were_used(factors, gamma, rate, caplog):
    result = run(Decaying(0.5, 2, factors=factors, gamma=gamma), rounds=1)
    assert read_column(result, "lr") == [rate] and caplog.messages == []


class WithHooks(nn.Sequential):
    def training_step(self, batch, index=0):
        return F.cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


@pytest.mark.parametrize(
    ("method", "forward", "named"),
    [
        (fedavg(0.1, 1), None, "training_step and configure_optimizers"),
        (Bypassing(), None, "training_step and configure_optimizers"),
        (fedavg(0.1, 1), WithHooks.training_step, "configure_optimizers"),
        (fedlocal.Method(), lambda net, batch: net.training_step(batch), "configure_optimizers"),
    ],
)
def test_ignored_hooks_of_a_model_are_named(method, forward, named, caplog):
    run(method, WithHooks(*create_mlp()), rounds=1, forward=forward)
    assert caplog.text.count(f"does not call the model's {named}:") == 1


def test_trials_and_rounds_each_show_a_warning_of_the_model_once():
    def forward(model, batch):
        warnings.warn("no trainer", stacklevel=1)
        return model(batch[0]), batch[1]

    with warnings.catch_warnings(record=True, action="default") as caught:
        run(fedavg(0.1, 2), forward=forward)
    assert len(caught) == 2
