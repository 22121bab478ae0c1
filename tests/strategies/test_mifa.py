import numpy as np
import pytest

from fedlocal.slots.inner import ExponentialRate
from strategies import fedavg
from tests.support.equal_weights import mifa
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate

pytestmark = pytest.mark.extended

PROBLEM = least_squares()
LR, H = 0.05, 4


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_follows_the_paper(runtime):
    strategy = mifa(ExponentialRate(LR, 0.9), H)
    result = simulate(PROBLEM, strategy, 8, runtime=runtime, participation=0.4)
    x, table = PROBLEM.start, np.zeros((5, 7))
    for t, record in enumerate(result.ledger.records):
        lr = LR * 0.9**t
        for k in record.clients:
            w = x
            for _ in range(H):
                w = w - lr * PROBLEM.gradients[k](w)
            table[k] = (x - w) / lr
        x = x - lr * table.mean(axis=0)
    assert distance(result.params, x) < 1e-12


def test_with_everybody_present_it_is_fedavg():
    ours, theirs = (
        simulate(PROBLEM, one, 6, batch_size=2)
        for one in (mifa(LR, H), fedavg(LR, H, weights="uniform"))
    )
    assert distance(ours.params, theirs.params) < 1e-13
