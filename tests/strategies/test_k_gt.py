from dataclasses import replace

import pytest

from fedlocal.flower.user_app.strategy_checks import check_supports_user_loop
from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots.compress import QSGD
from fedlocal.slots.correction import Chain, Proximal
from fedlocal.slots.inner import StepRate
from fedlocal.slots.mixing import WeightedMean, as_graph
from strategies import d_pasgd, k_gt
from tests.oracles import tracking as oracle
from tests.support.equal_weights import vrl_sgd
from tests.support.problems.least_squares import RUNTIMES, distance, simulate
from tests.support.strategies.decentralized import PROBLEM, from_the_minimum, sent
from tests.support.strategies.gaps import DIFFERENT, EXACT, gap


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("graph", ["ring", "star", "one_peer_exponential"])
def test_follows_the_paper(runtime, graph):
    result = simulate(PROBLEM, k_gt(StepRate(0.04, {9: 0.5}), 3, graph, 0.8), 6, runtime=runtime)
    rates, matrices = [row["lr"] for row in result.history], as_graph(graph).cycle(5)
    models, corrections = oracle.k_gt(PROBLEM.gradients, PROBLEM.start, rates, 3, matrices, 0.8)
    assert distance(result.client_params, models) < 1e-12
    assert distance(result.server_state.correction.value, corrections) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize(
    "base",
    [
        pytest.param({}, marks=pytest.mark.slow),
        {"momentum": 0.6, "nesterov": True, "weight_decay": 0.1},
    ],
)
def test_on_the_complete_graph_it_is_vrl_sgd(base):
    assert gap(PROBLEM, k_gt(0.02, 4, "complete", **base), vrl_sgd(0.02, 4, **base)) < EXACT
    assert gap(PROBLEM, k_gt(0.02, 4, "ring", **base), vrl_sgd(0.02, 4, **base)) > DIFFERENT


@pytest.mark.parametrize("graph", ["complete", "ring"])
@pytest.mark.slow
def test_reaches_the_minimum_that_averaging_misses(graph):
    assert from_the_minimum(k_gt(0.02, 10, graph), 250) < 1e-10
    assert from_the_minimum(d_pasgd(0.02, 10, graph), 100) > 1e-2


def test_a_message_has_two_vectors():
    assert sent(k_gt(0.02)) == [2 * (OVERHEAD + 2 * 7 * 8)] * 5


@pytest.mark.extended
def test_in_a_chain_each_client_still_has_its_own_correction():
    alone = k_gt(0.02, 4)
    assert gap(PROBLEM, alone, replace(alone, correction=Chain(Proximal(0), alone.correction))) == 0


def test_refusals():
    with pytest.raises(ValueError, match="reads every upload exactly"):
        replace(k_gt(), uplink=QSGD(4))
    with pytest.raises(ValueError, match="all clients share one model"):
        simulate(PROBLEM, replace(k_gt(), mixing=WeightedMean()), 1)
    with pytest.raises(ValueError, match="your app sends the same one to all clients"):
        check_supports_user_loop(k_gt())
