"""RI-SGD is local SGD in which each client also holds the data of the following mu K clients."""

import numpy as np

from fedlocal.builders.run import build
from fedlocal.settings.compose import compose
from tests.oracles.local_sgd import local_sgd
from tests.support.problems.least_squares import distance, least_squares
from tests.support.runs import final

K, SIZE, ROUNDS = 5, 6, 3
PROBLEM = least_squares((SIZE,) * K)


def average_chunks(first, count):
    """Return the gradient of a client that holds `count` chunks of equal size, cyclically."""
    chunks = [PROBLEM.gradients[(first + offset) % K] for offset in range(count)]
    return lambda x: sum(gradient(x) for gradient in chunks) / count


def test_follows_the_paper(tmp_path):
    x, y = np.concatenate(PROBLEM.features), np.concatenate(PROBLEM.targets)
    np.savez(tmp_path / "a.npz", x_train=x, y_train=y, client_ids=np.arange(K).repeat(SIZE))
    data = f"dataset=npz dataset.path={tmp_path}/a.npz model=linear loss=squared_error"
    data += " model.bias=false"
    method = "strategy=ri_sgd strategy.mu=0.4 strategy.momentum=0.5 lr=0.05 H=4"
    method += " strategy.weights=uniform"
    sim = build(
        compose(f"{data} {method} rounds={ROUNDS} batch_size=0 dtype=float64").cfg
    ).simulation
    gradients = [average_chunks(client, 3) for client in range(K)]
    rates, periods = [0.05] * ROUNDS, [4] * ROUNDS
    expected = local_sgd(gradients, sim.start.numpy(), PROBLEM.uniform, rates, periods, beta=0.5)
    assert distance(final(sim).server.anchor[0], expected) < 1e-12
