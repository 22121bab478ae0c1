from dataclasses import replace

import numpy as np
import pytest

from strategies import fedavg, pfedme
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.problems.two_clients import TWO_CLIENTS

PROBLEM = least_squares()
ROUNDS = 3


@pytest.mark.parametrize(("server_lr", "expected"), [(1, 1.0046875), (2, 1.009375)])
def test_worked_example(server_lr, expected):
    # A step of size 1 / (1 + lambda) ends at the minimum.
    strategy = pfedme(0.005, 1, 15, own_steps=1, own_lr=1 / 16, server_lr=server_lr)
    result = simulate(TWO_CLIENTS, strategy, 1)
    assert distance(result.client_states.companion.state, [[0.9375], [1.1875]]) < 1e-12
    assert distance(result.params, [expected]) < 1e-12


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("weight_decay", [0.0, 0.1])
def test_follows_the_paper(runtime, weight_decay):
    strategy = pfedme(0.05, 4, 5, 3, 0.04, 0.5, weight_decay=weight_decay)
    result = simulate(PROBLEM, strategy, ROUNDS, runtime=runtime)
    shared, own = PROBLEM.start, [PROBLEM.start] * 5
    for _ in range(ROUNDS):
        ends = []
        for k, gradient in enumerate(PROBLEM.gradients):
            w = own[k] = shared
            for _ in range(4):
                for _ in range(3):
                    slope = gradient(own[k]) + weight_decay * own[k]
                    own[k] = own[k] - 0.04 * (slope + 5 * (own[k] - w))
                w = w - 0.05 * 5 * (w - own[k])
            ends.append(w)
        shared = 0.5 * shared + 0.5 * np.average(ends, axis=0, weights=PROBLEM.sizes)
    assert distance(result.client_states.companion.state, own) < 1e-12
    assert distance(result.params, shared) < 1e-12


@pytest.mark.extended
def test_with_a_strong_pull_it_is_fedavg():
    near = simulate(PROBLEM, pfedme(0.05, 4, 1e6, 10, 1e-6), ROUNDS)
    assert distance(near.params, simulate(PROBLEM, fedavg(0.05, 4), ROUNDS).params) < 1e-4


@pytest.mark.parametrize("scale", [1, 5])
@pytest.mark.parametrize("pull", [1, 15])
@pytest.mark.slow
def test_it_converges_by_default_where_gradient_descent_does(scale, pull):
    steep = replace(PROBLEM, features=tuple(scale * a for a in PROBLEM.features))
    curvature = max(np.linalg.norm(a, 2) ** 2 / len(a) for a in steep.features)
    result = simulate(steep, pfedme(float(1.9 / curvature), 5, pull), 40)
    losses = [row["train_loss"] for row in result.history]
    assert losses[-1] < losses[0]
    assert losses[-1] == pytest.approx(losses[-2], rel=0.05)


def test_mistakes():
    with pytest.raises(ValueError, match="steps diverge unless"):
        pfedme(own_lr=0.2)
