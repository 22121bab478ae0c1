"""Clients whose updates are known in advance, and what the server makes of them."""

import numpy as np

from tests.support.equal_weights import local_sgd
from tests.support.problems.least_squares import constant_gradients, mean_output, simulate

# Section 2 of the reference examples: six honest clients.
HONEST = np.array([(1.0, 2.0), (1.2, 1.8), (0.8, 2.3), (1.5, 2.1), (0.9, 1.4), (1.1, 2.6)])
MEAN = HONEST.mean(0)


def move(attack, rows, rounds=1, **options):
    """How far the server's model moves if these are the clients' honest updates."""
    problem = constant_gradients(-np.asarray(rows))
    options = {"loss": mean_output, **options}
    result = simulate(problem, local_sgd(1.0, 1), rounds, attack=attack, **options)
    return result.params.numpy() - problem.start


def sent(attack, own=(0.0, 0.0), **options):
    """What one attacker sends beside the honest clients, given the mean of all updates."""
    rows = np.vstack([HONEST, own])
    return len(rows) * move(attack(clients=(6,)), rows, **options) - HONEST.sum(0)
