import pytest

from fedlocal.slots.mixing import as_graph
from strategies import (
    d_psgd,
    qg_dsgdm,
)
from tests.oracles import tracking as oracle
from tests.support.problems.least_squares import distance, simulate
from tests.support.strategies.decentralized import PROBLEM, RATE, RATES, ROUNDS, sent
from tests.support.strategies.gaps import EXACT, client_gap

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("nesterov", [False, True])
def test_follows_the_paper(nesterov):
    result = simulate(PROBLEM, qg_dsgdm(RATE, "ring", 0.7, nesterov), ROUNDS)
    matrix = as_graph("ring").matrix(0, 5)
    models = oracle.qg_dsgdm(PROBLEM.gradients, PROBLEM.start, RATES, matrix, 0.7, nesterov)
    assert distance(result.client_params, models) < 1e-12


def test_without_momentum_it_is_d_psgd():
    assert client_gap(PROBLEM, qg_dsgdm(0.02, momentum=0.0), d_psgd(0.02)) < EXACT


def test_the_momentum_is_not_sent():
    assert sent(qg_dsgdm()) == sent(d_psgd())
