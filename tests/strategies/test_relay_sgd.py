import numpy as np
import pytest
from scipy.sparse.csgraph import shortest_path

from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots.mixing import as_graph
from strategies import relay_sgd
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
from tests.support.strategies.gaps import EXACT, gap


@pytest.mark.extended
@pytest.mark.parametrize(
    ("graph", "count"),
    [("binary_tree", 10), ("chain", 5), ("chain", 100), ("star", 5), ("chain", 1)],
)
def test_every_model_arrives_once_and_as_late_as_its_way_is_long(graph, count):
    problem = least_squares((6,) * count)
    hops = shortest_path(as_graph(graph).sparse_matrix(0, count), unweighted=True).astype(int)
    models = oracle.relay_sgd(problem.gradients, problem.start, RATES, hops)
    assert distance(simulate(problem, relay_sgd(RATE, graph), ROUNDS).client_params, models) < 1e-12


def test_two_clients_are_minibatch_sgd():
    pair = least_squares((6, 9))
    assert gap(pair, relay_sgd(0.02, momentum=0.5), minibatch_sgd(0.02, momentum=0.5)) < EXACT


@pytest.mark.extended
def test_reaches_the_minimum():
    assert from_the_minimum(relay_sgd(0.3), 250) < 1e-10


def test_one_vector_travels_each_way_of_a_link():
    assert sent(relay_sgd()) == [links * (OVERHEAD + 7 * 8) for links in (2, 3, 1, 1, 1)]


@pytest.mark.parametrize(
    ("strategy", "said"),
    [
        (lambda: relay_sgd(graph="ring"), "has a cycle"),
        (lambda: relay_sgd(graph=np.eye(5)), "is not reachable from"),
    ],
)
def test_refusals(strategy, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, strategy(), 1)
