import pytest

from tests.oracles.local_adam import local_adam as oracle
from tests.support.equal_weights import local_adam
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate

pytestmark = pytest.mark.extended

PROBLEM = least_squares()
LR, H = 0.05, 4


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_averages_models_and_moments(runtime):
    result = simulate(PROBLEM, local_adam(LR, H, (0.8, 0.9), 1e-3, 0.1), 5, runtime=runtime)
    x = oracle(PROBLEM.gradients, PROBLEM.start, 5 * H, LR, (H, H, H), (0.8, 0.9), 1e-3, 0.1)
    assert distance(result.params, x) < 1e-12
