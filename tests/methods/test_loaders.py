"""`client.dataset`, `client.loader()` and `client.count_steps()`."""

import pickle
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset, WeightedRandomSampler, random_split

import fedlocal
from fedlocal import LabelFlip
from strategies import fedavg
from tests.support.methods.hooks import fit, observe
from tests.support.methods.problem import (
    TEST,
    assert_close,
    draw_clients,
    drop_times,
    read_column,
    run,
)

CLIENTS = draw_clients()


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


@pytest.mark.extended
@pytest.mark.parametrize("form", FORMS)
def test_whole_batches_are_those_of_fedavg(form, caplog):
    class Epoch(fedlocal.Method):
        def train(self, client, message):
            client.model.load_state_dict(message)
            assert len(client.batches()) == 4
            batches = [*client.loader(drop_last=True)][:4]
            fit(client.model, batches, torch.optim.SGD(client.model.parameters(), self.lr))
            return client.model.state_dict()

    # The hook takes more batches than it uses, which would move the position in a sequence.
    data = convert(form) | {"batch_order": "round"}
    data["clients"] = data["clients"][1::2]
    found = run(Epoch(0.1, 4), **data)
    assert_close(found.model.state_dict(), run(fedavg(0.1, 4), **data).model.state_dict())
    assert "changes weights" not in caplog.text


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


def test_the_tokens_of_an_incomplete_batch_are_exact():
    tokens = torch.arange(70).view(7, 10) % 5
    data = {"model": nn.Embedding(5, 5), "clients": [(tokens, tokens.roll(-1))], "test": None}
    _, result = observe(lambda client: [*client.loader()], **data)
    assert read_column(result, "tokens") == [70, 140]
    assert not any(name.startswith("_") for name in result.history[0])
