"""A training loop, and a method that shows what its `train` hook gets."""

from torch.nn import functional as F

import fedlocal
from tests.support.methods.problem import (
    run,
)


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
