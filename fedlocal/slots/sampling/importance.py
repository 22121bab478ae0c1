"""Importance sampling: clients with large updates are sampled more often and weighted less."""

from dataclasses import dataclass

import numpy as np

from fedlocal.slots.capabilities import IgnoresSeconds
from fedlocal.slots.guarantees import Guarantee
from fedlocal.slots.sampling.base import Attendance, Candidates, Choice, draw_client_uniforms
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class Importance(Choice, IgnoresSeconds):
    """Importance sampling: a client's selection probability grows with its last update's norm.

    Clients are selected independently. The server's update is the sum of weight / probability times
    the client's update over the selected clients. Its expectation is the mean over all clients for
    any probabilities, and this class chooses the probabilities that minimize its variance:
    proportional to weight times update norm, and capped at 1. A cohort has the desired size on
    average, and may be empty.

    Reference: Chen, Horvath, Richtarik. 2020. https://arxiv.org/abs/2010.13723

    Attributes:
        floor: Fraction of the probability that is spread uniformly, in (0, 1], so that a client
            with one small update is still selected later. With 1 the sampling is uniform.
    """

    floor: float = 0.1

    def __post_init__(self) -> None:
        """Raise ValueError unless `floor` is in (0, 1], so that every client can be selected."""
        check_number("sampling.floor", self.floor, above=0)
        if self.floor > 1:
            raise ValueError(f"sampling.floor must be in (0, 1], got {self.floor}")

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also a server that takes the mean of the updates."""
        return super().requires | {Guarantee.PLAIN_MEAN, Guarantee.AVERAGING_SERVER}

    def init(self, num_clients: int) -> Tree:
        return np.full(num_clients, np.nan)

    def chances(self, state: Tree, candidates: Candidates) -> FloatArray | None:
        clients = candidates.clients
        wanted = candidates.wanted
        if wanted == len(clients):
            return None
        norms = state[clients]
        known = ~np.isnan(norms)
        norms = np.where(known, norms, norms[known].mean() if known.any() else 1.0)
        best = compute_sampling_probabilities(candidates.weigh(clients) * norms, wanted)
        return self.floor * wanted / len(clients) + (1 - self.floor) * best

    def choose(self, state: Tree, candidates: Candidates) -> IntArray:
        clients = candidates.clients
        chances = self.chances(state, candidates)
        if chances is None:
            return clients
        return clients[draw_client_uniforms(clients, candidates) < chances]

    def observe(self, state: Tree, attendance: Attendance) -> Tree:
        norms = state.copy()
        norms[attendance.clients] = attendance.norms
        return norms


def compute_sampling_probabilities(weighted_norms: FloatArray, cohort_size: int) -> FloatArray:
    """Return the client selection probabilities [K] that minimize the aggregate's variance.

    They are proportional to `weighted_norms`, but capped at 1.

    Args:
        weighted_norms: Aggregation weight times update norm of each client, [K].
        cohort_size: Expected cohort size, which is the sum of the probabilities.

    >>> compute_sampling_probabilities(np.array([10.0, 1.0, 2.0, 3.0]), 2).round(3)
    array([1.   , 0.167, 0.333, 0.5  ])
    """
    nonzero = np.count_nonzero(weighted_norms)
    if nonzero < max(cohort_size, 1):
        # Clients with zero updates share the places that the others leave.
        share = (cohort_size - nonzero) / (len(weighted_norms) - nonzero)
        return np.where(weighted_norms > 0, 1.0, share)
    ascending = np.sort(weighted_norms)
    sums = ascending.cumsum()
    remaining = cohort_size - np.arange(len(weighted_norms))[::-1]
    # The clients with the largest updates get probability 1; the others share the remainder.
    last = np.flatnonzero((remaining > 0) & (remaining * ascending <= sums))[-1]
    return np.minimum(remaining[last] * weighted_norms / sums[last], 1.0)
