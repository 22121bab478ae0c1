import numpy as np
import pytest

from strategies import fedams
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate

PROBLEM = least_squares()
LR, H = 0.05, 4


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_follows_the_paper(runtime):
    eta, beta1, beta2, eps = 0.2, 0.8, 0.5, 0.01
    strategy = fedams(LR, H, eta, beta1, beta2, eps, weights="uniform")
    result = simulate(PROBLEM, strategy, 10, runtime=runtime, participation=0.6)
    x, (m, v, v_hat), floored = PROBLEM.start, np.zeros((3, 7)), False
    for record in result.ledger.records:
        changes = []
        for k in record.clients:
            y = x
            for _ in range(H):
                y = y - LR * PROBLEM.gradients[k](y)
            changes.append(y - x)
        delta = np.mean(changes, axis=0)
        m, v = beta1 * m + (1 - beta1) * delta, beta2 * v + (1 - beta2) * delta**2
        v_hat = np.maximum(np.maximum(v_hat, v), eps)
        x, floored = x + eta * m / np.sqrt(v_hat), floored or (v_hat == eps).any()
    # Both maxima have had an effect.
    assert floored and (v_hat > np.maximum(v, eps)).any()
    assert distance(result.params, x) < 1e-12


def test_eps_must_be_positive():
    with pytest.raises(ValueError, match="eps must be positive, got 0"):
        fedams(eps=0)
