import numpy as np
import pytest
import torch

from strategies import fedprox
from tests.support.equal_weights import feddyn, fedspeed
from tests.support.problems.least_squares import RUNTIMES, distance, simulate, two_layers

PROBLEM = two_layers()
LR, H = 0.05, 4


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("share", [1.0, 0.3])
def test_follows_the_paper(runtime, share):
    rho, alpha = 0.2, 0.5
    options = {"runtime": runtime, "participation": 0.6}
    result = simulate(PROBLEM, fedspeed(LR, H, rho, alpha, share), 5, **options)
    x, h = PROBLEM.start, np.zeros((5, 24))
    for record in result.ledger.records:
        models = []
        for k in record.clients:
            y = x
            for _ in range(H):
                g = PROBLEM.gradients[k](y)
                uphill = PROBLEM.gradients[k](y + rho * g / np.linalg.norm(g))
                y = y - LR * ((1 - share) * g + share * uphill + alpha * (y - x + h[k]))
            h[k] += y - x
            models.append(y)
        x = np.mean(models, axis=0) + h.mean(axis=0)
    assert distance(result.params, x) < 1e-12


@pytest.mark.extended
def test_at_distance_zero_it_is_feddyn_to_the_bit():
    ours, theirs = (
        simulate(PROBLEM, one, 3, batch_size=2)
        for one in (fedspeed(LR, H, 0.0, 0.5), feddyn(LR, H, 0.5))
    )
    assert torch.equal(ours.params, theirs.params)


def test_the_first_round_goes_twice_as_far_as_fedprox():
    ours = simulate(PROBLEM, fedspeed(LR, H, 0.0, 0.5), 1).params.numpy()
    theirs = simulate(PROBLEM, fedprox(LR, H, 0.5, weights="uniform"), 1).params.numpy()
    assert distance(ours - PROBLEM.start, 2 * (theirs - PROBLEM.start)) < 1e-12


def test_bad_values_are_refused():
    with pytest.raises(ValueError, match="share must be at most 1, got 2"):
        fedspeed(share=2)
    with pytest.raises(ValueError, match="alpha must be positive, got 0"):
        fedspeed(alpha=0)
