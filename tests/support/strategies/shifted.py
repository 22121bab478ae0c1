"""The problem and the compressors for methods that compress differences."""

import numpy as np

from fedlocal.slots.compress import RandomK
from fedlocal.slots.inner import StepRate
from fedlocal.vectors.rng import Purpose, create_generator
from tests.support.problems.least_squares import least_squares, simulate

PROBLEM = least_squares()
G, X0 = PROBLEM.gradients, PROBLEM.start
# Shifts in the units of the model would differ from the papers after the drop.
RATE, RATES = StepRate(0.05, {6: 0.3}), [0.05] * 6 + [0.015] * 6
ROUNDS = len(RATES)
# Three of seven coordinates: omega = 4 / 3.
RANDOM = RandomK(0.3)


def random_k(purpose=Purpose.UPLINK, scale=7 / 3):
    def compress(v, t, i):
        ranks = create_generator(0, purpose, i, t).random(7).argsort().argsort()
        return np.where(ranks < 3, scale * v, 0.0)

    return compress


def always(compress):
    return lambda v, t, i: compress(v)


def end(strategy, **options):
    return simulate(PROBLEM, strategy, ROUNDS, **options).params
