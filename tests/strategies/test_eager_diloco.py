import numpy as np
import pytest
import torch

from fedlocal import Clock
from tests.oracles.diloco_variants import eager
from tests.support.equal_weights import diloco, eager_diloco
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate

PROBLEM = least_squares()


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_follows_the_paper(runtime):
    result = simulate(PROBLEM, eager_diloco(0.03, 4), 6, runtime=runtime)
    models = eager(PROBLEM.gradients, PROBLEM.start, 0.03, 4, 6)
    assert distance(result.client_params, models) < 1e-12
    assert distance(result.params, models.mean(0)) < 1e-12


def test_with_one_client_it_is_diloco_to_the_bit():
    alone = least_squares((9,))
    ends = [simulate(alone, one(0.03, 4), 6, batch_size=3).params for one in (eager_diloco, diloco)]
    assert torch.equal(*ends)


@pytest.mark.extended
@pytest.mark.parametrize(("latency", "seconds"), [(1.0, 4.0), (3.0, 6.0)])
def test_the_bytes_of_diloco_travel_during_the_steps(latency, seconds):
    clock = Clock(seconds_per_step=1.0, latency_seconds=latency, bandwidth_bytes=np.inf)
    ours, theirs = (
        simulate(PROBLEM, one(0.03, 4), 3, clock=clock).history[-1]
        for one in (eager_diloco, diloco)
    )
    assert ours["sim_seconds"] == 3 * seconds
    assert all(ours[column] == theirs[column] for column in ("uplink_bytes", "downlink_bytes"))


def test_every_client_must_take_part():
    with pytest.raises(ValueError, match="every client takes part"):
        simulate(PROBLEM, eager_diloco(), 1, participation=0.6)
