from dataclasses import replace

import numpy as np
import pytest

from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots.compress import QSGD
from fedlocal.slots.mixing import as_graph
from strategies import d2
from tests.oracles import tracking as oracle
from tests.support.equal_weights import minibatch_sgd
from tests.support.problems.least_squares import distance, least_squares, simulate
from tests.support.strategies.decentralized import (
    PROBLEM,
    RATE,
    RATES,
    ROUNDS,
    from_the_minimum,
    sent,
)
from tests.support.strategies.gaps import DIFFERENT, EXACT, gap


@pytest.mark.extended
@pytest.mark.parametrize(
    ("graph", "count", "lazy"),
    [
        ("ring", 5, False),
        ("star", 5, False),
        ("ring", 8, True),
        ("torus", 8, True),
        ("hypercube", 8, True),
    ],
)
def test_follows_the_paper(graph, count, lazy):
    problem, matrix = least_squares((6,) * count), as_graph(graph).matrix(0, count)
    assert (np.linalg.eigvalsh(matrix)[0] <= -0.3) == lazy
    matrix = (matrix + np.eye(count)) / 2 if lazy else matrix
    strategy = d2(RATE, graph)
    models = oracle.d2(problem.gradients, problem.start, RATES, matrix)
    assert distance(simulate(problem, strategy, ROUNDS).client_params, models) < 1e-12
    assert ("(W + I) / 2" in strategy.mixing.describe(count)) == lazy


@pytest.mark.extended
@pytest.mark.parametrize("base", [{}, {"momentum": 0.6, "nesterov": True, "weight_decay": 0.1}])
def test_on_the_complete_graph_it_is_minibatch_sgd(base):
    assert gap(PROBLEM, d2(0.02, "complete", **base), minibatch_sgd(0.02, **base)) < EXACT
    assert gap(PROBLEM, d2(0.02, "ring", **base), minibatch_sgd(0.02, **base)) > DIFFERENT


@pytest.mark.extended
def test_reaches_the_minimum_on_a_graph_with_a_low_eigenvalue():
    assert from_the_minimum(d2(0.2, "hypercube"), 250, (9,) * 8) < 1e-10


def test_a_message_is_one_vector():
    assert sent(d2()) == [2 * (OVERHEAD + 7 * 8)] * 5


@pytest.mark.parametrize(
    ("strategy", "said"),
    [
        (lambda: d2(graph="random_pairs"), "changes from round to round"),
        (lambda: d2(graph="exponential"), "must be symmetric"),
        (lambda: replace(d2(), uplink=QSGD(4)), "reads every upload exactly"),
    ],
)
def test_refusals(strategy, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, strategy(), 1)
