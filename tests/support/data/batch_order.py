"""A plain transcription of a client's sequence of batches, and least squares on five clients."""

from itertools import count, islice

import numpy as np
import torch

import fedlocal

ORDERS = "epoch", "replacement"
SIZES = 11, 3, 23, 8, 300
SEED = 5
WIDTH = 4
X = [np.random.default_rng(size).normal(size=(size, 3)) for size in SIZES]
Y = [np.random.default_rng(size + 1000).normal(size=(size, 1)) for size in SIZES]
CLIENTS = [(torch.tensor(x), torch.tensor(y)) for x, y in zip(X, Y, strict=True)]


def iterate_batches(order, client, size=None, width=WIDTH):
    """Yield a client's batches one after another; a change would alter resumed runs."""
    size = size or SIZES[client]
    for block in count():
        rng = np.random.Generator(np.random.Philox(key=[SEED, client], counter=[0, 0, 23, block]))
        if size <= width:
            yield np.arange(size)
        elif order == "replacement":
            yield from (rng.integers(size, size=width) for _ in range(0, 512, width))
        else:
            for _ in range(0, 512, size):
                rows = rng.permutation(size)
                yield from (rows[end - width : end] for end in range(width, size + 1, width))


def take_batches(order, client, steps, **sizes):
    return np.array([*islice(iterate_batches(order, client, **sizes), steps)])


def compute_fedavg(order, rounds):
    """Return the weights after rounds, each of which lists pairs of a client and its steps."""
    sequences = [iterate_batches(order, client) for client in range(len(SIZES))]
    model = np.zeros((3, 1))
    for members in rounds:
        trained = {}
        for client, steps in members:
            for rows in islice(sequences[client], steps):
                own = trained.get(client, model)
                x = X[client][rows]
                trained[client] = own - 0.05 * 2 * x.T @ (x @ own - Y[client][rows]) / len(rows)
        if trained:
            model = np.average([*trained.values()], 0, [SIZES[client] for client in trained])
    return model.ravel()


def simulate(strategy, order, rounds=6, clients=CLIENTS, **options):
    model = torch.nn.Linear(3, 1, bias=False).double()
    torch.nn.init.zeros_(model.weight)
    given = {"loss": torch.nn.MSELoss(), "seed": SEED, "progress": False, "runtime": "loop"}
    given |= {"batch_size": WIDTH, "batch_order": order} | options
    return fedlocal.simulate(model, clients, strategy, rounds, **given)
