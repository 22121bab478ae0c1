import pytest

from tests.oracles import shifted as oracle
from tests.support.equal_weights import diana
from tests.support.problems.least_squares import distance
from tests.support.strategies.shifted import (
    RANDOM,
    RATE,
    RATES,
    X0,
    G,
    end,
    random_k,
)

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("alpha", [None, 0.2])
def test_diana_follows_the_paper(alpha):
    x = oracle.diana(G, X0, RATES, random_k(), alpha or 3 / 7)
    assert distance(end(diana(RATE, RANDOM, alpha)), x) < 1e-12
