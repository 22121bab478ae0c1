import numpy as np
import pytest
import torch

from strategies import fedavg, fedcm
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate

PROBLEM = least_squares()
LR, H = 0.05, 4


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("alpha", [0.1, 0.7])
def test_follows_the_paper(runtime, alpha):
    strategy = fedcm(LR, H, alpha, weights="uniform")
    result = simulate(PROBLEM, strategy, 5, runtime=runtime, participation=0.6)
    x, delta = PROBLEM.start, np.zeros(7)
    for record in result.ledger.records:
        changes = []
        for k in record.clients:
            y = x
            for _ in range(H):
                y = y - LR * (alpha * PROBLEM.gradients[k](y) + (1 - alpha) * delta)
            changes.append(y - x)
        delta = -np.mean(changes, axis=0) / (H * LR)
        x = x - H * LR * delta
    assert distance(result.params, x) < 1e-12
    assert distance(result.server_state.correction.direction, delta) < 1e-12
    assert result.client_states.correction == ()


def test_the_own_gradient_alone_is_fedavg_to_the_bit():
    ours, theirs = (
        simulate(PROBLEM, one, 3, batch_size=2) for one in (fedcm(LR, H, 1.0), fedavg(LR, H))
    )
    assert torch.equal(ours.params, theirs.params)


def test_one_step_a_round_is_momentum_of_the_server():
    x, velocity = PROBLEM.start, np.zeros(7)
    for _ in range(5):
        mean = PROBLEM.by_examples @ np.array([g(x) for g in PROBLEM.gradients])
        velocity = 0.8 * velocity + 0.2 * mean
        x = x - LR * velocity
    assert distance(simulate(PROBLEM, fedcm(LR, 1, 0.2), 5).params, x) < 1e-12


@pytest.mark.parametrize("alpha", [0.0, 1.5])
def test_bad_values_are_refused(alpha):
    with pytest.raises(ValueError, match=r"alpha must be (positive|at most 1), got"):
        fedcm(alpha=alpha)
