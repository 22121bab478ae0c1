import numpy as np
import pytest
from torch import nn

import fedlocal
from strategies import local_only
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.problems.ragged import ragged_clients

PROBLEM = least_squares()


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_each_client_descends_alone_and_sends_nothing(runtime):
    result = simulate(PROBLEM, local_only(0.05, 4), 3, runtime=runtime)
    for k, gradient in enumerate(PROBLEM.gradients):
        x = PROBLEM.start
        for _ in range(12):
            x = x - 0.05 * gradient(x)
        assert distance(result.client_params[k], x) < 1e-12
    assert result.ledger.uplink_bytes == result.ledger.downlink_bytes == 0


def test_clients_that_wait_keep_their_models():
    result = simulate(PROBLEM, local_only(0.05, 4, momentum=0.9), 1, participation=0.4)
    moved = np.abs(result.client_params.numpy() - PROBLEM.start).max(1) > 0
    assert moved.sum() == 2 and result.ledger.uplink_bytes == 0


@pytest.mark.extended
def test_running_statistics_stay_with_their_client():
    model = nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))
    result = fedlocal.simulate(model, ragged_clients(), local_only(), 2, 4)
    means = result.personal_tensors()["1.running_mean"]
    assert len(means.unique(dim=0)) == len(means)
