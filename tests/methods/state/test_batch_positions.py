"""Each batch that a hook takes is the next one of its client's sequence."""

from itertools import chain, islice

import numpy as np
import pytest
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import fedlocal
from fedlocal.utils.checks import MethodError
from tests.support.data.batch_order import CLIENTS, X, simulate, take_batches


def read_all_first(client):
    assert len([*client.batches(all_examples=True)]) == 3
    return client.batches()


def read_own_loader(client):
    client.count_steps(3)
    return DataLoader(client.dataset, 4)


def record_inputs(read, order="epoch", rounds=3, client=CLIENTS[0]):
    seen = []

    class Reader(fedlocal.Method):
        def train(self, client, message):
            optimizer = client.optimizer()
            for x, y in read(client):
                seen.append(x.numpy())
                optimizer.zero_grad()
                client.loss(client.model(x), y).backward()
                optimizer.step()
            return message

    simulate(Reader(lr=0.05, period=5), order, rounds, [client])
    return seen


@pytest.mark.extended
@pytest.mark.parametrize(
    ("read", "steps"),
    [
        (read_all_first, 5),
        (lambda client: islice(client.batches(), 3), 3),
        (lambda client: [next(client.batches()) for _ in range(3)], 3),
        (lambda client: chain(*zip(client.batches(), client.batches(), strict=True)), 10),
        (lambda client: client.loader(drop_last=True), 2),
        (lambda client: islice(client.loader(), 1), 1),
    ],
)
def test_no_batch_is_skipped_or_repeated(read, steps):
    np.testing.assert_array_equal(record_inputs(read), X[0][take_batches("epoch", 0, 3 * steps)])


@pytest.mark.parametrize(
    "read",
    [
        read_own_loader,
        lambda client: DataLoader(client.dataset, 4),
        lambda client: DataLoader(client.dataset, 4, sampler=client.loader().sampler),
    ],
)
def test_another_loader_is_refused(read):
    with pytest.raises(MethodError, match="batch_order=epoch cannot apply to a loader that"):
        record_inputs(read)


@pytest.mark.extended
@pytest.mark.parametrize("index", range(4))
def test_a_pass_has_each_example_once_wherever_it_begins(index):
    def read(client):
        batches = [*client.loader()]
        assert len(batches) == len(client.loader())
        assert sorted(row for x, _ in batches for row in x.tolist()) == sorted(X[index].tolist())
        return islice(client.batches(), 1)

    assert len(record_inputs(read, client=CLIENTS[index])) == 3


@pytest.mark.extended
def test_passes_follow_the_sequence_however_many_a_round_has():
    single = record_inputs(lambda client: client.loader(), rounds=4)
    double = record_inputs(lambda client: chain(client.loader(), client.loader()), rounds=2)
    assert [*map(len, single)] == [4, 4, 3] * 4
    np.testing.assert_array_equal(np.concatenate(single), np.concatenate(double))
    whole = [batch for batch in single if len(batch) == 4]
    np.testing.assert_array_equal(whole, X[0][take_batches("epoch", 0, 8)])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("order", "options"),
    [("replacement", {}), ("epoch", {"replacement": True}), ("epoch", {"num_samples": 9})],
)
def test_samplers_and_replacement_take_whole_batches_of_the_sequence(order, options):
    dataset = TensorDataset(*CLIENTS[0])
    loader = DataLoader(dataset, 4, sampler=RandomSampler(dataset, **options))
    passes = record_inputs(lambda client: client.loader(), order, client=loader)
    sequence = record_inputs(lambda client: client.batches(), order, client=loader)
    np.testing.assert_array_equal(passes, sequence[:9])
