import pytest

from fedlocal.slots.compress import PerLayer, ScaledSign, TopK
from fedlocal.slots.inner import StepRate
from tests.oracles import qsparse_local_sgd as oracle
from tests.oracles.compressors import per_layer, scaled_sign, top_k
from tests.support.equal_weights import qsparse_local_sgd
from tests.support.problems.least_squares import distance, least_squares, simulate, two_layers

pytestmark = pytest.mark.extended

PROBLEM = least_squares()
ROUNDS = 6


def check(strategy, rates, period, compress, problem=PROBLEM, **options):
    result = simulate(problem, strategy, len(rates))
    x, memory = oracle.qsparse_local_sgd(
        problem.gradients, problem.start, rates, period, compress, **options
    )
    assert distance(result.params, x) < 1e-12
    # The paper's a_i is before - after; what travels here is after - before.
    assert distance(-result.client_states.uplink.residual, memory) < 1e-12


@pytest.mark.each_value
@pytest.mark.parametrize("period", [pytest.param(1, marks=pytest.mark.slow), 4])
@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize(
    ("ours", "theirs"),
    [(TopK(0.3), top_k(0.3)), (ScaledSign(), scaled_sign)],
    ids=["top", "sign"],
)
def test_follows_the_paper(period, momentum, ours, theirs):
    strategy = qsparse_local_sgd(0.01, period, uplink=ours, momentum=momentum)
    check(strategy, [0.01] * ROUNDS, period, theirs, momentum=momentum)


def test_memory_is_in_model_units_when_the_rate_drops():
    strategy = qsparse_local_sgd(StepRate(0.05, {3: 0.1}), 4, uplink=TopK(0.3))
    check(strategy, [0.05] * 3 + [0.005] * 3, 4, top_k(0.3))


def test_per_layer():
    strategy = qsparse_local_sgd(0.05, 3, uplink=PerLayer(TopK(0.3)))
    compress = per_layer(top_k(0.3), (21, 3))
    check(strategy, [0.05] * ROUNDS, 3, compress, problem=two_layers())
