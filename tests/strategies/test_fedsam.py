import pytest
import torch

from fedlocal.slots.correction import SharpnessAware
from strategies import fedavg, fedsam
from tests.oracles.sharpness import fedsam as oracle
from tests.support.problems.least_squares import (
    RUNTIMES,
    distance,
    least_squares,
    simulate,
    two_layers,
)
from tests.support.strategies.sharpness import (
    direction_at,
)


def test_a_step_of_the_reference():
    assert distance(direction_at([1.0, 0.2], SharpnessAware(0.05)), [1.0224, 2.4472]) < 5e-5


def test_at_an_optimum_there_is_no_worse_direction():
    assert direction_at([0.0, 0.0], SharpnessAware(0.05)).tolist() == [0.0, 0.0]


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("rho", "participation"), [(0.05, 1.0), (0.5, 0.6)])
def test_follows_the_paper(runtime, rho, participation):
    problem = two_layers()
    strategy, options = fedsam(0.05, 4, rho), {"runtime": runtime, "participation": participation}
    result = simulate(problem, strategy, 5, **options)
    cohorts = [record.clients for record in result.ledger.records]
    x = oracle(problem.gradients, problem.start, 0.05, 4, rho, problem.sizes, cohorts)
    assert distance(result.params, x) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_at_distance_zero_it_is_fedavg_to_the_bit(runtime):
    problem, options = least_squares(), {"batch_size": 2, "runtime": runtime}
    ours, theirs = (
        simulate(problem, one, 3, **options) for one in (fedsam(0.05, 4, 0.0), fedavg(0.05, 4))
    )
    assert torch.equal(ours.params, theirs.params)


def test_bad_values_are_refused():
    with pytest.raises(ValueError, match=r"rho must be >= 0, got -0.1; 0.05 is usual"):
        fedsam(rho=-0.1)
