import pytest

from fedlocal.slots.compress import (
    TopK,
)
from tests.oracles import shifted as oracle
from tests.oracles.compressors import top_k
from tests.support.equal_weights import ef21
from tests.support.problems.least_squares import distance
from tests.support.strategies.shifted import (
    RANDOM,
    RATE,
    RATES,
    X0,
    G,
    always,
    end,
    random_k,
)

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [(TopK(0.3), always(top_k(0.3))), (RANDOM, random_k(scale=1))],
    ids=["top", "random"],
)
def test_ef21_follows_the_paper(ours, theirs):
    assert distance(end(ef21(RATE, ours)), oracle.ef21(G, X0, RATES, theirs)) < 1e-12
