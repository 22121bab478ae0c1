"""A `fedlocal.Method` reads `Dataset`s and `DataLoader`s lazily, in any structure."""

import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import (
    DataLoader,
    Dataset,
    IterableDataset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from fedlocal import Evaluate, Method
from tests.support.methods.problem import (
    BATCH,
    SIZES,
    TEST,
    assert_close,
    draw_clients,
    drop_times,
    run,
)


class Noisy(Dataset):
    def __init__(self, x, y, noise=0.0):
        self.x, self.y, self.noise, self.reads = x, y, noise, 0

    def __len__(self):
        return len(self.y)

    def __getitem__(self, index):
        self.reads += 1
        drawn = torch.rand(1).item() + np.random.rand() + random.random()
        return self.x[index] + self.noise * drawn, int(self.y[index])


class Collecting(Method):
    def train(self, client, message):
        client.state[client.round] = [*client.batches()]
        return message

    def evaluate(self, model, batches):
        return {}


@pytest.mark.extended
@pytest.mark.parametrize("has_loaders", [False, True])
def test_lazy_examples_give_the_run_of_tensors(has_loaders):
    test, *sets = [Noisy(*pair) for pair in (TEST, *draw_clients())]
    if has_loaders:
        test, *sets = [DataLoader(one, BATCH, shuffle=True) for one in (test, *sets)]
    settings = {"evaluate": Evaluate(clients=True)}
    lazy = run(Method(0.2, 3), clients=sets, test=test, stream=not has_loaders, **settings)
    for row, other in zip(*map(drop_times, (lazy, run(Method(0.2, 3), **settings))), strict=True):
        assert row == pytest.approx(other, abs=1e-13)


def test_only_the_batches_are_read():
    large = Noisy(TEST[0].repeat(100, 1), TEST[1].repeat(100))
    large.targets = large.y
    run(Collecting(period=2), clients=[large], stream=True)
    # The checks at the start read up to 200 of the 4,000 examples.
    assert 3 * 2 * BATCH <= large.reads <= 3 * 2 * BATCH + 200


@pytest.mark.extended
@pytest.mark.parametrize(("stream", "count"), [(True, 3 * 2 * BATCH), (False, BATCH)])
def test_transforms_are_drawn_anew_from_the_seed(stream, count):
    def collect(seed):
        clients = [Noisy(torch.zeros(BATCH, 5), torch.zeros(BATCH), noise=1.0)]
        result = run(Collecting(period=2), clients=clients, stream=stream, seed=seed)
        return torch.cat([x[:, 0] for one in result.client_states[0].values() for x, _ in one])

    first = collect(1)
    assert len(first.unique()) == count
    assert torch.equal(first, collect(1)) and not torch.equal(first, collect(2))


def test_a_loader_keeps_its_batch_size_collation_and_subset():
    def pad(items):
        return {"ids": pad_sequence(items, batch_first=True), "names": [str(len(i)) for i in items]}

    texts = [torch.ones(n, dtype=torch.int64) for n in range(1, 9)]
    clients = [
        DataLoader(texts, 3, collate_fn=pad),
        DataLoader(texts, 2, sampler=SubsetRandomSampler([1, 4]), collate_fn=pad),
    ]
    first, second = run(Collecting(epochs=1), clients=clients, test=None).client_states
    assert [len(batch["ids"]) for batch in first[1]] == [3, 3, 3]
    ((batch,),) = [second[1]]
    assert sorted(batch["names"]) == ["2", "5"] and batch["ids"].shape == (2, 5)


@pytest.mark.extended
def test_the_default_hooks_pass_several_inputs():
    class Joined(nn.Linear):
        def forward(self, left, right):
            return super().forward(torch.cat([left, right], 1))

    model, plain = Joined(5, 3).double(), nn.Linear(5, 3).double()
    plain.load_state_dict(model.state_dict())
    expected = run(Method(0.2, 3), plain)
    for arrange in (
        lambda left, right, y: (left, right, y),
        lambda left, right, y: ((left, right), y),
        lambda left, right, y: ({"right": right, "left": left}, y),
        TensorDataset,
    ):
        test, *sets = [arrange(x[:, :2], x[:, 2:], y) for x, y in (TEST, *draw_clients())]
        result = run(Method(0.2, 3), model, sets, test=test)
        assert_close(result.params, expected.params)
        assert result.history[-1]["test_accuracy"] == expected.history[-1]["test_accuracy"]


def test_all_examples_come_once_and_in_order():
    class Reading(Method):
        def train(self, client, message):
            client.state["x"] = torch.cat([x for x, _ in client.batches(all_examples=True)])
            return message

    result = run(Reading(), rounds=1)
    assert_close([one["x"] for one in result.client_states], [x for x, _ in draw_clients()], atol=0)
    assert result.ledger.records[0].steps.tolist() == [-(-size // BATCH) for size in SIZES]


class Endless(IterableDataset):
    def __iter__(self):
        return iter(())


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (Endless(), "cannot be read by index"),
        (DataLoader(Noisy(*TEST), 2, sampler=WeightedRandomSampler([1, 2], 2)), "WeightedRandom"),
        ([(torch.ones(n), 0) for n in (1, 2)], "example 1 .*collate_fn"),
        (DataLoader([], 2), "no examples"),
        ((TEST[0], TEST[0][:3], TEST[1]), "arrays of one length"),
    ],
)
def test_examples_that_cannot_be_drawn_are_refused(given, message):
    with pytest.raises(ValueError, match=f"client 1.*{message}"):
        run(Method(), clients=[TEST, given])
