import pytest

from fedlocal.slots.compress import (
    TopK,
)
from fedlocal.vectors.rng import Purpose
from tests.oracles import shifted as oracle
from tests.oracles.compressors import top_k
from tests.support.equal_weights import ef21_bc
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
    [(TopK(0.2), always(top_k(0.2))), (RANDOM, random_k(Purpose.DOWNLINK, 1))],
    ids=["top", "random"],
)
def test_ef21_bc_follows_the_paper(ours, theirs):
    x = oracle.ef21(G, X0, RATES, always(top_k(0.3)), theirs)
    assert distance(end(ef21_bc(RATE, TopK(0.3), ours)), x) < 1e-12
