"""A sampling that states the probability of each client."""

import numpy as np

from fedlocal.slots.sampling import PoissonSampling


class StatedChances(PoissonSampling):
    def chances(self, state, candidates):
        return np.full(len(candidates.clients), 0.5)
