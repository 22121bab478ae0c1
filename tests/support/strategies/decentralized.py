"""What the tests of methods on graphs share."""

import numpy as np

from fedlocal.slots.inner import StepRate
from tests.support.problems.least_squares import distance, least_squares, simulate

PROBLEM = least_squares()
# Its step size falls, so that a memory in the wrong unit shows.
RATE = StepRate(0.04, {4: 0.5})
ROUNDS = 8
RATES = [float(RATE.at(t, t, 1)[0]) for t in range(ROUNDS)]


def from_the_minimum(strategy, rounds, sizes=PROBLEM.sizes):
    """The largest distance of a client from the minimum of unlike quadratics."""
    problem = least_squares(sizes, dim=3, spread=3.0)
    hessian = sum(a.T @ a / len(a) for a in problem.features)
    best = np.linalg.solve(hessian, -sum(gradient(np.zeros(3)) for gradient in problem.gradients))
    models = simulate(problem, strategy, rounds).client_params
    return distance(models, np.tile(best, (len(sizes), 1)))


def sent(strategy, rounds=1):
    """Bytes of each client in the last round; it receives as many."""
    record = simulate(PROBLEM, strategy, rounds).ledger.records[-1]
    assert record.uplink_bytes.tolist() == record.downlink_bytes.tolist()
    return record.uplink_bytes.tolist()
