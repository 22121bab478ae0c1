import pytest

from fedlocal.slots.compress import (
    Identity,
)
from tests.oracles import shifted as oracle
from tests.support.equal_weights import scaffold, scallion
from tests.support.problems.least_squares import distance, simulate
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


@pytest.mark.parametrize(("alpha", "participation"), [(None, 1.0), (0.2, 0.6)])
def test_scallion_follows_the_paper(alpha, participation):
    strategy = scallion(RATE, 4, RANDOM, alpha, server_lr=0.8)
    result = simulate(PROBLEM, strategy, ROUNDS, participation=participation)
    cohorts = [record.clients for record in result.ledger.records]
    x = oracle.scallion(G, X0, RATES, random_k(), alpha or 3 / 7, 4, 0.8, cohorts)
    assert distance(result.params, x) < 1e-12


def test_scallion_without_compression_is_scaffold():
    ours, theirs = scallion(0.05, 4, Identity(), server_lr=0.8), scaffold(0.05, 4, 0.8)
    assert distance(end(ours, participation=0.6), end(theirs, participation=0.6)) < 1e-12
