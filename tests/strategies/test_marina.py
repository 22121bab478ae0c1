import numpy as np
import pytest

from fedlocal import Clients
from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.vectors.rng import Purpose, create_generator
from tests.oracles import shifted as oracle
from tests.support.equal_weights import marina
from tests.support.problems.least_squares import distance, linear_gradient, simulate
from tests.support.strategies.shifted import (
    PROBLEM,
    RANDOM,
    RATE,
    RATES,
    ROUNDS,
    X0,
    G,
    end,
    random_k,
)

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(("probability", "batch_size"), [(None, None), (0.3, 2)])
def test_marina_follows_the_paper_and_counts_its_full_rounds(probability, batch_size):
    strategy = marina(RATE, RANDOM, probability)
    result = simulate(PROBLEM, strategy, ROUNDS, batch_size=batch_size, batch_order="round")
    tosses = [create_generator(0, Purpose.COIN, 0, t).random() for t in range(1, ROUNDS)]
    coins = [True, *(toss < (probability or 3 / 7) for toss in tosses)]
    assert 1 < sum(coins) < ROUNDS
    clients = Clients.of(PROBLEM.clients)

    def of_batch(x, t, i):
        (rows,) = clients.cohort_batches(np.array([i]), np.ones(1, int), batch_size, 0, t)[0]
        return linear_gradient(clients.x[rows].numpy(), clients.y[rows].numpy())(x)

    assert distance(result.params, oracle.marina(G, X0, RATES, random_k(), coins, of_batch)) < 1e-12
    for record, coin in zip(result.ledger.records, coins, strict=True):
        # Two flags, and the values.
        assert set(record.uplink_bytes) == {OVERHEAD + 2 + 8 * (7 if coin else 3)}


def test_weight_decay_of_marina_is_in_both_gradients():
    decayed = end(marina(0.05, RANDOM, weight_decay=0.1))
    assert distance(decayed, end(marina(0.05, RANDOM), l2=0.1)) < 1e-12
