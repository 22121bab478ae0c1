import numpy as np
import pytest

from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots.mixing import as_graph
from fedlocal.vectors.rng import Purpose, create_generator
from strategies import (
    d_psgd,
    moniqua,
)
from tests.oracles import tracking as oracle
from tests.support.problems.least_squares import distance, simulate
from tests.support.strategies.decentralized import PROBLEM, RATE, RATES, ROUNDS, sent
from tests.support.strategies.gaps import client_gap


def stochastic(values, t):
    return np.floor(64 * values + create_generator(3, Purpose.NEIGHBOUR, 1, t).random(7)) / 64


def nearest(values, t):
    return np.round(64 * values) / 64


@pytest.mark.extended
@pytest.mark.parametrize(("quantise", "delta"), [(stochastic, 1 / 64), (nearest, 1 / 128)])
def test_follows_the_paper(quantise, delta):
    result = simulate(
        PROBLEM, moniqua(RATE, "ring", 1.0, 6, quantise.__name__, 0.8), ROUNDS, seed=3
    )
    matrix = 0.8 * as_graph("ring").matrix(0, 5) + 0.2 * np.eye(5)
    models = oracle.moniqua(PROBLEM.gradients, PROBLEM.start, RATES, matrix, 1.0, delta, quantise)
    # Else nothing would have been sent modulo.
    assert np.abs(models).max() > 1.1
    assert distance(result.client_params, models) < 1e-12


def test_with_many_bits_it_is_near_d_psgd():
    exact = d_psgd(0.02, order="combine_then_adapt")
    assert client_gap(PROBLEM, moniqua(0.02, bits=16), exact) < 2e-4


def test_neighbours_that_are_too_far_apart_are_named():
    with pytest.warns(UserWarning, match="differ by more than theta=0.01"):
        simulate(PROBLEM, moniqua(theta=0.01), 2)


@pytest.mark.parametrize(("bits", "body"), [(1, 1), (3, 3), (16, 14)])
def test_a_message_has_the_bits_alone(bits, body):
    assert sent(moniqua(bits=bits, rounding="nearest")) == [2 * (OVERHEAD + body)] * 5


@pytest.mark.parametrize(
    ("strategy", "said"),
    [
        (lambda: moniqua(bits=1), "one bit needs rounding=nearest"),
        (lambda: moniqua(bits=17), "at most 16"),
        (lambda: moniqua(rounding="up"), "stochastic or nearest"),
        (lambda: moniqua(theta=0), "theta must be"),
    ],
)
def test_refusals(strategy, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, strategy(), 1)
