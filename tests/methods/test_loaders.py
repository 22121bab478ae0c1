"""`client.dataset`, `client.loader()` and `client.count_steps()`, and hooks that bypass them."""

import pickle
import warnings
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, Dataset, TensorDataset, WeightedRandomSampler, random_split

import fedlocal
from fedlocal.rounds.attacks import LabelFlip
from fedlocal.slots.inner import SGD, Momentum
from fedlocal.slots.inner.lr_schedules import CosineRate
from strategies import fedavg
from tests.support.methods.problem import (
    TEST,
    assert_close,
    create_mlp,
    draw_clients,
    drop_times,
    read_column,
    run,
)

CLIENTS = draw_clients()


def fit(model, batches, optimizer):
    for x, y in batches:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()


def observe(read, **settings):
    """Return `read(client)` by round and client, and the result."""
    seen = {}

    class Reader(fedlocal.Method):
        def train(self, client, message):
            seen[client.round, client.id] = read(client)
            return message

    return seen, run(Reader(period=2), **{"rounds": 2} | settings)


def join(batches, part=0):
    return torch.cat([batch[part] for batch in batches])


class Noisy(Dataset):
    def __init__(self, x, y):
        self.x = x
        self.targets = y

    def __len__(self):
        return len(self.x)

    def __getitem__(self, at):
        return self.x[at] + torch.rand(()) / 100, self.targets[at]


def collate_rows(rows):
    return torch.stack([row["x"] for row in rows]), torch.stack([row["y"] for row in rows])


def as_rows(x, y):
    rows = [{"x": one.float(), "y": label} for one, label in zip(x, y, strict=True)]
    return DataLoader(rows, 6, collate_fn=collate_rows)


FORMS = {
    "loaded": lambda x, y: (x, y),
    "streamed": lambda x, y: DataLoader(Noisy(x, y), 6),
    "collated": as_rows,
}


def convert(form):
    return {"clients": [FORMS[form](*pair) for pair in CLIENTS], "test": FORMS[form](*TEST)}


def test_each_pass_is_an_epoch_and_counts():
    def read(client):
        loader = client.loader()
        assert isinstance(loader, DataLoader) and len(loader.dataset) == client.num_examples
        return len(loader), [*loader], [*loader]

    seen, result = observe(read)
    length, first, second = seen[1, 2]
    assert (length, [len(x) for x, _ in first]) == (3, [6, 6, 5])
    passes = [join(one) for one in (first, second, seen[2, 2][1])]
    assert all(one.unique(dim=0).equal(CLIENTS[2][0].unique(dim=0)) for one in passes)
    assert len(torch.stack(passes).unique(dim=0)) == 3
    assert read_column(result, "local_steps") == [10, 20]


@pytest.mark.parametrize("form", FORMS)
def test_whole_batches_are_those_of_fedavg(form, caplog):
    class Epoch(fedlocal.Method):
        def train(self, client, message):
            client.model.load_state_dict(message)
            assert len(client.batches()) == 4
            batches = [*client.loader(drop_last=True)][:4]
            fit(client.model, batches, torch.optim.SGD(client.model.parameters(), self.lr))
            return client.model.state_dict()

    data = convert(form)
    data["clients"] = data["clients"][1::2]
    found = run(Epoch(0.1, 4), **data)
    assert_close(found.model.state_dict(), run(fedavg(0.1, 4), **data).model.state_dict())
    assert "changes weights" not in caplog.text


@pytest.mark.parametrize("form", FORMS)
def test_a_loader_of_the_dataset_has_the_examples_and_counts_as_stated(form):
    def read(client):
        client.count_steps(3)
        client.count_steps(4)
        sets = client.dataset, pickle.loads(pickle.dumps(client.dataset))
        assert len([*client.dataset]) == client.num_examples
        return [[*DataLoader(one, 4, collate_fn=one.collate_fn)] for one in sets]

    seen, result = observe(read, **convert(form))
    for batches in seen[1, 1]:
        assert_close((join(batches), join(batches, 1)), CLIENTS[1], atol=0.01)
    assert join(seen[1, 1][0]).equal(join(seen[2, 1][0])) == (form != "streamed")
    assert read_column(result, "local_steps") == [7, 14]


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_workers_draw_new_transforms_in_each_epoch_and_the_same_in_each_run():
    def read(client):
        loader = DataLoader(client.dataset, 4, num_workers=1, multiprocessing_context="fork")
        return join(loader), join(loader)

    data = {"clients": convert("streamed")["clients"][:1], "rounds": 1}
    first, second = observe(read, **data)[0][1, 0]
    assert not first.equal(second)
    assert observe(read, **data)[0][1, 0][1].equal(second)


def test_the_users_sampler_and_drop_last_apply():
    sampler = WeightedRandomSampler([1, 1] + [0] * 28, 14)
    given = DataLoader(TensorDataset(*CLIENTS[1]), 4, sampler=sampler, drop_last=True)
    seen, _ = observe(lambda c: (join(c.loader()), [*c.loader().batch_sampler]), clients=[given])
    inputs, positions = seen[1, 0]
    assert len(inputs) == 12 and inputs.unique(dim=0).equal(CLIENTS[1][0][:2].unique(dim=0))
    assert len(positions) == 3 and torch.tensor(positions).unique().tolist() == [0, 1]


@pytest.mark.parametrize("form", ["loaded", "streamed"])
def test_an_attack_on_data_applies_from_its_round(form):
    def read(client):
        return join(DataLoader(client.dataset), 1), join(client.loader(), 1)

    attack = LabelFlip(clients=(1,), from_round=1)
    seen, _ = observe(read, attack=attack, **convert(form))
    for (number, k), (ordered, shuffled) in seen.items():
        labels = 2 - CLIENTS[k][1] if (number, k) == (2, 1) else CLIENTS[k][1]
        assert ordered.equal(labels) and shuffled.bincount().equal(labels.bincount())


def test_both_are_augmented():
    images = torch.tensor([0.0, 1.0]).repeat(21, 1, 2, 1)
    seen, _ = observe(
        lambda client: (join(client.loader()), join(DataLoader(client.dataset, 4))),
        model=nn.Sequential(nn.Flatten(), nn.Linear(4, 2)),
        clients=[(images, torch.arange(21) % 2)],
        test=None,
        augment=fedlocal.CropFlip(padding=0),
    )
    for read in seen[1, 0]:
        assert len(read) == 21 and read[:, 0, 0].unique(dim=0).tolist() == [[0, 1], [1, 0]]


@pytest.mark.parametrize("form", FORMS)
def test_the_batches_of_evaluate_have_their_dataset(form):
    class Counting(fedlocal.Method):
        def evaluate(self, model, batches):
            dataset = batches.dataset
            assert join(DataLoader(dataset, 7, collate_fn=dataset.collate_fn)).equal(join(batches))
            return {"size": len(dataset)}

    assert read_column(run(Counting(period=1), rounds=1, **convert(form)), "test_size") == [40]


class Keeping(fedlocal.Method):
    def setup_client(self, client):
        client.state["loader"] = client.loader()
        client.state["part"], _ = random_split(client.dataset, [0.9, 0.1])

    def train(self, client, message):
        client.model.load_state_dict(message)
        own = DataLoader(client.state["part"], 10, shuffle=True)
        for loader in (client.state["loader"], own):
            fit(client.model, loader, client.optimizer())
        client.count_steps(len(own))
        return client.model.state_dict()


def test_loaders_in_the_state_resume_exactly(tmp_path, caplog):
    train = partial(run, Keeping(), **convert("streamed"))
    train(rounds=1, resume=tmp_path)
    resumed = train(resume=tmp_path)
    assert drop_times(resumed) == drop_times(train())
    assert read_column(resumed, "local_steps") == [8, 16, 24]
    assert "Keeping" not in caplog.text


@pytest.mark.parametrize("count", [-1, 2.5, None])
def test_an_invalid_count_is_refused(count):
    with pytest.raises(ValueError, match="count_steps needs a whole number"):
        observe(lambda client: client.count_steps(count))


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


def test_the_tokens_of_an_incomplete_batch_are_exact():
    tokens = torch.arange(70).view(7, 10) % 5
    data = {"model": nn.Embedding(5, 5), "clients": [(tokens, tokens.roll(-1))], "test": None}
    _, result = observe(lambda client: [*client.loader()], **data)
    assert read_column(result, "tokens") == [70, 140]
    assert not any(name.startswith("_") for name in result.history[0])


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


@pytest.mark.parametrize("gamma", [0.5, 1])
def test_a_run_of_an_earlier_release_warns_of_its_column_lr(gamma, tmp_path, monkeypatch, caplog):
    run(Decaying(gamma=gamma), rounds=1, resume=tmp_path)
    monkeypatch.setattr("fedlocal.runs.method_trainer.parse_release", lambda version: (0, 7))
    run(Decaying(gamma=gamma), resume=tmp_path)
    assert caplog.text.count("column lr is corrected from round 2 on") == (gamma != 1)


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
