import numpy as np
import pytest
import torch

from tests.support.equal_weights import feddyn, fedsmoo
from tests.support.problems.least_squares import RUNTIMES, distance, simulate, two_layers

pytestmark = pytest.mark.extended

PROBLEM = two_layers()
LR, H = 0.05, 4


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("decay", "in_sam"), [(0.0, True), (0.1, True), (0.1, False)])
def test_follows_the_authors_code(runtime, decay, in_sam):
    rho, alpha = 0.2, 0.5
    strategy = fedsmoo(LR, H, rho, alpha, weight_decay=decay, decay_in_sam=in_sam)
    result = simulate(PROBLEM, strategy, 5, runtime=runtime, participation=0.6)
    x, s, h, mu = PROBLEM.start, np.zeros(24), np.zeros((5, 24)), np.zeros((5, 24))
    for record in result.ledger.records:
        models = []
        for k in record.clients:
            y = x
            for _ in range(H):
                e = PROBLEM.gradients[k](y) + in_sam * decay * y - mu[k] - s
                e = rho * e / np.linalg.norm(e)
                mu[k] += e - s
                uphill = PROBLEM.gradients[k](y + e) + decay * (y + in_sam * e)
                y = y - LR * (uphill + alpha * (y - x + h[k]))
            h[k] += y - x
            models.append(y)
        s = mu[record.clients].mean(axis=0)
        x, s = np.mean(models, axis=0) + h.mean(axis=0), rho * s / np.linalg.norm(s)
    assert distance(result.params, x) < 1e-12


def test_at_distance_zero_it_is_feddyn_with_a_vector_more_on_each_link():
    ours, theirs = (
        simulate(PROBLEM, one, 3, batch_size=2)
        for one in (fedsmoo(LR, H, 0.0, 0.5), feddyn(LR, H, 0.5))
    )
    assert torch.equal(ours.params, theirs.params)
    assert ours.ledger.uplink_bytes - theirs.ledger.uplink_bytes == 3 * 5 * 24 * 8
    assert ours.ledger.downlink_bytes - theirs.ledger.downlink_bytes == 3 * 5 * 24 * 8
