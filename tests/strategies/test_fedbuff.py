from dataclasses import replace

import pytest
import torch

from fedlocal.slots import Round, Timing
from fedlocal.slots.inner import Momentum
from fedlocal.vectors.rng import Purpose, create_generator
from strategies import fedavg, fedbuff, fedopt
from strategies.fedbuff import BufferedMean
from tests.oracles.fedbuff import fedbuff as oracle
from tests.oracles.fedbuff import limited_fedbuff
from tests.support.equal_weights import async_local_sgd
from tests.support.problems.least_squares import distance, least_squares, simulate
from tests.support.strategies.timing import CLOCKS, away

PROBLEM = least_squares()
K = len(PROBLEM.sizes)
ROUNDS = 6


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("clock", CLOCKS, ids=["constant", "exponential"])
@pytest.mark.parametrize(("size", "momentum"), [(1, 0.0), (2, 0.0), (3, 0.9), (7, 0.0)])
def test_is_the_paper(clock, size, momentum):
    strategy = fedbuff(0.02, 3, size, 0.7, momentum)
    result = simulate(PROBLEM, strategy, ROUNDS, clock=clock)
    trips = away(clock, PROBLEM, 3)
    x, ages = oracle(
        PROBLEM.gradients, PROBLEM.start, 0.02, 3, trips, ROUNDS * K, size, 0.7, momentum
    )
    assert distance(result.params, x) < 1e-12
    means = [sum(ages[t * K : (t + 1) * K]) / K for t in range(ROUNDS)]
    assert [row["staleness"] for row in result.history] == pytest.approx(means, abs=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize("concurrency", [1, 2, K - 1])
def test_a_random_idle_client_replaces_a_finished_one(concurrency):
    def choose(arrivals, idle, count):
        return create_generator(0, Purpose.SAMPLING, 0, arrivals).choice(idle, count, replace=False)

    strategy = fedbuff(0.02, 3, 2, concurrency=concurrency)
    result = simulate(PROBLEM, strategy, ROUNDS, clock=CLOCKS[1])
    trips = away(CLOCKS[1], PROBLEM, 3)
    x, order, seconds = limited_fedbuff(
        PROBLEM.gradients, PROBLEM.start, 0.02, 3, trips, ROUNDS * K, 2, concurrency, choose
    )
    assert distance(result.params, x) < 1e-12 and {*order} == {*range(K)}
    assert [client for record in result.ledger.records for client in record.clients] == order
    assert result.history[-1]["sim_seconds"] == pytest.approx(seconds)


@pytest.mark.extended
def test_a_concurrency_of_all_clients_is_the_default():
    strategies = (fedbuff(0.02, 3, 2, concurrency=one) for one in (None, K, K + 1))
    default, *others = (simulate(PROBLEM, one, 2, clock=CLOCKS[1]).params for one in strategies)
    assert all(map(default.equal, others))
    with pytest.raises(ValueError, match=r"strategy\.concurrency limits"):
        simulate(PROBLEM, fedbuff(), 1, participation=0.5)


def test_three_changes_of_the_reference():
    mixing, x = BufferedMean(3), torch.zeros(1, dtype=torch.float64)
    state, one = mixing.init(x, 3), torch.ones(1, 1, dtype=torch.float64)
    moves = []
    for tau in (0, 3, 8):
        info = Round(0, x, one[0], 1 / 3, x, x, x, staleness=torch.tensor([float(tau)]).double())
        move, state = mixing.mix(state, x[None], one, torch.tensor([0]), info)
        moves.append(move)
    assert moves[:2] == [None, None]
    # (1 + 1/2 + 1/3) / 3
    assert moves[2].item() == pytest.approx(0.6111, abs=5e-5)
    assert [leaf.item() for leaf in state] == [0, 0]


@pytest.mark.extended
def test_a_buffer_for_everyone_and_equal_speeds_are_fedavg():
    ours = simulate(PROBLEM, fedbuff(0.05, 4, K), ROUNDS, batch_size=2, seed=1, clock=CLOCKS[0])
    theirs = simulate(PROBLEM, fedavg(0.05, 4, weights="uniform"), ROUNDS, batch_size=2, seed=1)
    assert distance(ours.params, theirs.params) < 1e-12
    assert {row["staleness"] for row in ours.history} == {0}


@pytest.mark.extended
def test_the_servers_optimiser_steps_with_the_buffer_and_not_with_arrivals():
    theirs = fedopt(0.05, 4, weights="uniform")
    ours = replace(fedbuff(0.05, 4, K), outer=theirs.outer)
    ends = [simulate(PROBLEM, one, ROUNDS, clock=CLOCKS[0]).params for one in (ours, theirs)]
    assert distance(*ends) < 1e-12


def test_the_server_waits_for_a_full_buffer():
    moved = [simulate(PROBLEM, fedbuff(0.05, 2, 2 * K), rounds).params for rounds in (1, 2)]
    assert distance(moved[0], PROBLEM.start) == 0 < distance(moved[1], PROBLEM.start)


@pytest.mark.extended
def test_behind_a_barrier_a_cohort_fills_the_buffer():
    strategy = replace(fedbuff(0.05, 4, K), timing=Timing.BARRIER)
    ours = simulate(PROBLEM, strategy, ROUNDS)
    theirs = simulate(PROBLEM, fedavg(0.05, 4, weights="uniform"), ROUNDS)
    assert distance(ours.params, theirs.params) < 1e-12


def test_no_weight_by_staleness_without_any():
    alone = least_squares((6,))
    ours = simulate(alone, fedbuff(0.05, 3, 1), ROUNDS)
    assert distance(ours.params, simulate(alone, async_local_sgd(0.05, 3), ROUNDS).params) < 1e-12


def test_bad_values_are_refused():
    with pytest.raises(ValueError, match="buffer_size must be a whole number >= 1, got 0"):
        fedbuff(buffer_size=0)
    with pytest.raises(ValueError, match="breaks that"):
        replace(fedbuff(), inner=Momentum(0.1, buffers="average"))
