import pytest
import torch

from strategies import fedasync, fedbuff
from strategies.fedasync import ModelMixing
from tests.oracles.fedbuff import fedasync as oracle
from tests.support.equal_weights import local_sgd
from tests.support.problems.least_squares import distance, least_squares, simulate
from tests.support.strategies.timing import CLOCKS, away

PROBLEM = least_squares()
K = len(PROBLEM.sizes)
ROUNDS = 6
TRUST = {
    "constant": lambda t: 1.0,
    "polynomial": lambda t: (t + 1) ** -0.5,
    "hinge": lambda t: 1.0 if t <= 2 else 1 / (10 * (t - 2) + 1),
}


@pytest.mark.extended
@pytest.mark.each_value(keep=["0.0-constant-constant"])
@pytest.mark.parametrize("clock", CLOCKS, ids=["constant", "exponential"])
@pytest.mark.parametrize("staleness", TRUST)
@pytest.mark.parametrize("mu", [0.0, 0.5])
def test_is_algorithm_1(clock, staleness, mu):
    strategy = fedasync(0.02, 3, 0.6, staleness, b=2, mu=mu)
    result = simulate(PROBLEM, strategy, ROUNDS, clock=clock)
    trips = away(clock, PROBLEM, 3)
    x = oracle(
        PROBLEM.gradients, PROBLEM.start, 0.02, 3, trips, ROUNDS * K, 0.6, TRUST[staleness], mu
    )
    assert distance(result.params, x) < 1e-12


def test_the_functions_of_the_staleness():
    ages = torch.tensor([0.0, 3.0, 8.0])
    polynomial, hinge = ModelMixing(0.6, "polynomial", 0.5, 4), ModelMixing(0.6, "hinge", 10, 4)
    assert polynomial.trust(ages).tolist() == pytest.approx([1, 1 / 2, 1 / 3])
    assert hinge.trust(ages).tolist() == pytest.approx([1, 1, 1 / 41])


@pytest.mark.extended
def test_alone_it_is_local_sgd_and_a_buffer_of_one():
    alone = least_squares((6,))
    ours = simulate(alone, fedasync(0.05, 3, 1.0), ROUNDS)
    assert distance(ours.params, simulate(alone, local_sgd(0.05, 3), ROUNDS).params) < 1e-12
    mixed = simulate(alone, fedasync(0.05, 3, 0.6), ROUNDS)
    added = simulate(alone, fedbuff(0.05, 3, 1, server_lr=0.6), ROUNDS)
    assert distance(mixed.params, added.params) < 1e-12


def test_bad_values_are_refused():
    with pytest.raises(ValueError, match="constant, hinge or polynomial, got 'linear'"):
        fedasync(staleness="linear")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match=r"alpha must be at most 1, got 1.5"):
        fedasync(alpha=1.5)
