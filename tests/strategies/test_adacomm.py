from itertools import pairwise

import numpy as np
import pytest

from fedlocal import Clock, Evaluate
from fedlocal.slots.inner import StepRate
from tests.oracles import adacomm as oracle
from tests.support.equal_weights import adacomm
from tests.support.problems.least_squares import distance, least_squares, simulate

PROBLEM = least_squares()
# A step takes as long as there are sizes of clients, and these runs have many steps.
TWO_CLIENTS = least_squares((6, 9))
ROUNDS = 14


def losses():
    def of(a, b):
        return lambda x: 0.5 * np.mean((a @ x - b[:, 0]) ** 2)

    return [of(a, b) for a, b in zip(TWO_CLIENTS.features, TWO_CLIENTS.targets, strict=True)]


def periods(result):
    return [row["period"] for row in result.history]


DROPS = {"constant": {}, "drop": {6: 0.1}, "up": {4: 4.0, 9: 0.05}}
RULES = [(1, 0.5, 2), (3, 0.7, 1), (0, 0.5, 3)]
# Every exponent meets a change of the rate, and every gamma a period that would not fall otherwise.
QUICK = [("constant", 3, 0.7, 1), ("drop", 0, 0.5, 3), ("up", 1, 0.5, 2), ("up", 3, 0.7, 1)]


@pytest.mark.parametrize(
    ("drops", "exponent", "gamma", "block"),
    [
        case if case in QUICK else pytest.param(*case, marks=pytest.mark.slow)
        for case in [(drops, *rule) for drops in DROPS for rule in RULES]
    ],
)
def test_follows_the_paper(drops, exponent, gamma, block):
    rate = StepRate(0.02, DROPS[drops])
    strategy = adacomm(rate, 8, gamma, exponent, block)
    result = simulate(TWO_CLIENTS, strategy, ROUNDS)
    rates = [float(rate.at(t, 0, 1)[0]) for t in range(ROUNDS)]
    x, taken = oracle.adacomm(
        TWO_CLIENTS.gradients, losses(), TWO_CLIENTS.start, rates, 8, gamma, exponent, block
    )
    assert periods(result) == taken
    assert distance(result.params, x) < 1e-12
    assert len(set(taken)) > 2


@pytest.mark.extended
def test_a_lower_rate_may_lengthen_the_period():
    strategy = adacomm(StepRate(0.02, {6: 0.01}), 12, block=2)
    taken = periods(simulate(TWO_CLIENTS, strategy, 9))
    assert taken[8] > taken[6]
    ignoring = adacomm(StepRate(0.02, {6: 0.01}), 12, 0.5, 0, 2)
    ignored = periods(simulate(TWO_CLIENTS, ignoring, ROUNDS))
    assert all(a >= b for a, b in pairwise(ignored))


@pytest.mark.extended
def test_blocks_in_simulated_seconds():
    # A round of n local steps lasts n seconds.
    clock = Clock("constant", 1.0, latency_seconds=0.0, bandwidth_bytes=float("inf"))
    strategy = adacomm(0.02, 8, block=16.0, unit="seconds")
    taken = periods(simulate(PROBLEM, strategy, ROUNDS, clock=clock))
    # The first round measures; then two rounds of 8 seconds are a block.
    assert taken[:3] == [8, 8, 8] and taken[3] < 8
    lengths = [taken.count(period) * period for period in dict.fromkeys(taken) if period > 1]
    assert all(length >= 16 for length in lengths[:-1])


@pytest.mark.extended
def test_the_train_loss_of_the_runs_evaluations():
    strategy = adacomm(0.02, 12, block=1, loss="train_loss")
    result = simulate(PROBLEM, strategy, ROUNDS, evaluate=Evaluate(every=4))
    taken = periods(result)
    # Evaluated after rounds 4, 8 and 12: the first measures, the others end blocks.
    assert set(taken[:8]) == {12} and taken[8] == taken[11] < 12 and taken[12] < taken[8]
    rows = result.history
    expected = np.ceil(np.sqrt(rows[7]["train_loss"] / rows[3]["train_loss"]) * 12)
    assert taken[8] == min(expected, 6) or taken[8] == expected < 12


@pytest.mark.extended
def test_momentum_stays_between_periods():
    strategy = adacomm(0.02, 6, block=2, momentum=0.9)
    result = simulate(PROBLEM, strategy, ROUNDS)
    assert result.client_states.inner.velocity.abs().max() > 1e-3


@pytest.mark.parametrize("exponent", [0, 1])
def test_a_block_does_not_end_in_a_round_with_a_learning_rate_of_zero(exponent):
    period = adacomm(initial_period=8, exponent=exponent, block=1).period
    state = period.observe(period.init(), {"round": 1, "lr": 0.1, "local_loss": 16.0})
    assert period.observe(state, {"round": 2, "lr": 0.0, "local_loss": 1.0}) == state
    assert period.observe(state, {"round": 3, "lr": 0.1, "local_loss": 1.0}).period == 2
