from functools import partial

import numpy as np
import pytest

from fedlocal.builders.components import build_configured_strategy
from fedlocal.slots.compress import DCT, ChunkedTopK, TernGrad
from fedlocal.slots.inner import StepRate
from tests.oracles import low_communication as oracle
from tests.oracles.chunks import by_tensor, top_of_waves
from tests.support.equal_weights import demo
from tests.support.problems.least_squares import (
    RUNTIMES,
    constant_gradients,
    distance,
    mean_output,
    simulate,
    two_layers,
)
from tests.support.strategies_in_conf import composed

PROBLEM, SHAPES = two_layers(), [(3, 7), (1, 3)]


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("chunk", "k", "beta", "decay"), [(64, 4, 0.999, 0.0), (3, 2, 0.7, 0.3)])
def test_follows_the_paper(runtime, chunk, k, beta, decay):
    uplink = DCT(ChunkedTopK(k=k, chunk=chunk), chunk)
    strategy = demo(StepRate(0.05, {10: 0.2}), beta, uplink, weight_decay=decay)
    result = simulate(PROBLEM, strategy, 30, runtime=runtime)
    compress = partial(by_tensor, partial(top_of_waves, most=chunk, k=k), shapes=SHAPES)
    rates = [0.05] * 10 + [0.01] * 20
    x = oracle.demo(PROBLEM.gradients, PROBLEM.start, rates, beta, decay, compress)
    assert distance(result.params, x) < 1e-12


@pytest.mark.extended
def test_two_bits_carry_the_broadcast_exactly():
    dense, packed = (simulate(PROBLEM, one, 9) for one in (demo(), demo(downlink=TernGrad())))
    assert distance(dense.params, packed.params) == 0


def test_a_weight_without_gradients_stays_where_all_of_its_chunk_is_sent():
    problem = constant_gradients(np.array([[1.0, 0.0, -2.0, 0.0, 0.3], [0.5, 0.0, 1.0, 0.0, 0.1]]))
    result = simulate(problem, demo(0.1), 3, loss=mean_output)
    assert distance(result.params, problem.start - 0.3 * np.array([1, 0, -1, 0, 1])) < 1e-15


def test_the_command_line_has_its_defaults():
    assert build_configured_strategy(composed("strategy=demo")) == demo(weights=None)
