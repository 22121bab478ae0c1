import numpy as np
import pytest
import torch

from strategies import fedcm, fedsam, mofedsam
from tests.support.problems.least_squares import RUNTIMES, distance, simulate, two_layers

pytestmark = pytest.mark.extended

PROBLEM = two_layers()
LR, H = 0.05, 4


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_follows_the_paper(runtime):
    rho, beta = 0.2, 0.3
    strategy = mofedsam(LR, H, rho, beta, weights="uniform")
    result = simulate(PROBLEM, strategy, 5, runtime=runtime, participation=0.6)
    x, delta = PROBLEM.start, np.zeros(24)
    for record in result.ledger.records:
        models = []
        for k in record.clients:
            y = x
            for _ in range(H):
                g = PROBLEM.gradients[k](y)
                uphill = PROBLEM.gradients[k](y + rho * g / np.linalg.norm(g))
                y = y - LR * (beta * uphill + (1 - beta) * delta)
            models.append(y)
        x, delta = np.mean(models, axis=0), (x - np.mean(models, axis=0)) / (LR * H)
    assert distance(result.params, x) < 1e-12


@pytest.mark.parametrize(
    "pair",
    [
        (mofedsam(LR, H, 0.0, 0.3), fedcm(LR, H, 0.3)),
        (mofedsam(LR, H, 0.2, 1.0), fedsam(LR, H, 0.2)),
    ],
)
def test_without_one_part_it_is_the_other_to_the_bit(pair):
    assert torch.equal(*(simulate(PROBLEM, one, 3, batch_size=2).params for one in pair))
