from dataclasses import replace

import pytest

from fedlocal import Clock
from fedlocal.rounds.asynchronous import InFlight
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.slots import Timing
from fedlocal.slots.compress import ErrorFeedback, TopK
from fedlocal.slots.inner import Momentum
from fedlocal.slots.outer import OuterSGD
from tests.oracles.async_local_sgd import async_local_sgd as oracle
from tests.support.equal_weights import async_local_sgd, local_sgd
from tests.support.problems.least_squares import distance, least_squares, simulate
from tests.support.problems.ragged import simulation
from tests.support.runs import advanced, largest_difference
from tests.support.strategies.timing import CLOCKS, away

PROBLEM = least_squares()
K = len(PROBLEM.sizes)
ROUNDS = 6


@pytest.mark.each_value(keep=["3-0.9-exponential"])
@pytest.mark.parametrize("clock", CLOCKS, ids=["constant", "exponential"])
@pytest.mark.parametrize(
    ("period", "momentum"), [(1, 0.0), pytest.param(4, 0.0, marks=pytest.mark.slow), (3, 0.9)]
)
def test_is_algorithm_2(clock, period, momentum):
    strategy = async_local_sgd(0.02, period, momentum=momentum)
    result = simulate(PROBLEM, strategy, ROUNDS, clock=clock)
    x, staleness = oracle(
        PROBLEM.gradients, PROBLEM.start, 0.02, period, away(clock, PROBLEM, period), ROUNDS * K,
        momentum,
    )  # fmt: skip
    assert distance(result.params, x) < 1e-12
    means = [sum(staleness[t * K : (t + 1) * K]) / K for t in range(ROUNDS)]
    assert [row["staleness"] for row in result.history] == pytest.approx(means, abs=1e-12)


def test_equal_clients_are_as_stale_as_there_are_others():
    result = simulate(PROBLEM, async_local_sgd(0.02, 2), ROUNDS, clock=CLOCKS[0])
    # In the first round the first has missed nobody, the second one, and so on.
    assert result.history[0]["staleness"] == (K - 1) / 2
    assert [row["staleness"] for row in result.history[1:]] == [K - 1] * (ROUNDS - 1)


@pytest.mark.extended
def test_behind_a_barrier_it_is_local_sgd():
    strategy = replace(async_local_sgd(0.02, 4), timing=Timing.BARRIER)
    ours = simulate(PROBLEM, strategy, ROUNDS, batch_size=2, seed=1)
    theirs = simulate(PROBLEM, local_sgd(0.02, 4), ROUNDS, batch_size=2, seed=1)
    assert distance(ours.params, theirs.params) < 1e-12


@pytest.mark.extended
def test_is_not_local_sgd():
    ours = simulate(PROBLEM, async_local_sgd(0.02, 4), ROUNDS, seed=1)
    theirs = simulate(PROBLEM, local_sgd(0.02, 4), ROUNDS, seed=1)
    assert distance(ours.params, theirs.params) > 1e-3


@pytest.mark.extended
def test_nobody_waits_for_the_slowest():
    clock = Clock("exponential", 0.2, latency_seconds=0.0, bandwidth_bytes=float("inf"))
    ours = simulate(PROBLEM, async_local_sgd(0.02, 1), 30, clock=clock, runtime="loop")
    theirs = simulate(PROBLEM, local_sgd(0.02, 1), 30, clock=clock, runtime="loop")
    # K exchanges take about as long as one client's round; the slowest of five takes 2.3 times.
    assert ours.history[-1]["sim_seconds"] < 0.6 * theirs.history[-1]["sim_seconds"]


def test_every_exchange_is_counted():
    result = simulate(PROBLEM, async_local_sgd(0.02, 2), ROUNDS)
    message = 32 + 8 * len(PROBLEM.start)
    assert result.history[-1]["uplink_bytes"] == ROUNDS * K * message
    assert result.history[-1]["downlink_bytes"] == ROUNDS * K * message
    assert result.ledger.records[0].steps.tolist() == [2] * K


@pytest.mark.extended
def test_a_lossy_uplink_owes_nothing_in_the_end():
    exact = async_local_sgd(0.05, 2)
    lossy = replace(exact, uplink=TopK(0.3))
    owed = replace(exact, uplink=ErrorFeedback(TopK(0.3)))
    ends = [simulate(PROBLEM, each, 20, runtime="loop").params for each in (exact, owed, lossy)]
    assert distance(ends[1], ends[0]) < 0.1 < 0.5 < distance(ends[2], ends[0])


@pytest.mark.parametrize(
    ("slot", "piece"),
    [
        ("outer", OuterSGD(momentum=0.9)),
        ("inner", Momentum(0.1, buffers="average")),
        ("mixing", local_sgd().mixing),
    ],
)
def test_what_needs_a_barrier_is_refused(slot, piece):
    with pytest.raises(ValueError, match="breaks that"):
        replace(async_local_sgd(0.1, 4), **{slot: piece})


def test_what_has_no_cohorts_is_not_sampled():
    with pytest.raises(ValueError, match="asynchronous"):
        simulate(PROBLEM, async_local_sgd(0.1, 4), 1, participation=0.5)


def test_updates_in_flight_of_an_earlier_version_arrive():
    sim = simulation(async_local_sgd(0.1, 2))
    half = advanced(sim, init_run_state(sim), 2)
    stored = half._replace(in_flight=InFlight(*half.in_flight[:-1]))
    ends = [run_single_round(sim, state) for state in (half, stored)]
    assert largest_difference(ends[0][0], ends[1][0]) == 0
    assert ends[0][1]["staleness"] == ends[1][1]["staleness"]
