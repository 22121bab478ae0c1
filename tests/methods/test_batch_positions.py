"""Each batch that a hook takes is the next one of its client's sequence."""

from itertools import chain, islice

import numpy as np
import pytest
from torch.utils.data import DataLoader

import fedlocal
from fedlocal.methods.errors import MethodError
from tests.support.data.batch_order import CLIENTS, X, simulate, take_batches


def read_all_first(client):
    assert len([*client.batches(all_examples=True)]) == 3
    return client.batches()


def read_own_loader(client):
    client.count_steps(3)
    return DataLoader(client.dataset, 4)


def record_inputs(read):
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

    simulate(Reader(lr=0.05, period=5), "epoch", 3, CLIENTS[:1])
    return seen


@pytest.mark.extended
@pytest.mark.parametrize(
    ("read", "steps"),
    [
        (read_all_first, 5),
        (lambda client: islice(client.batches(), 3), 3),
        (lambda client: [next(client.batches()) for _ in range(3)], 3),
        (lambda client: chain(*zip(client.batches(), client.batches(), strict=True)), 10),
        (lambda client: chain(client.loader(), client.batches()), 8),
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
