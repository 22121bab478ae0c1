"""Oort: select fast clients with large losses, and explore some clients not yet seen."""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from fedlocal.slots.sampling.base import (
    Attendance,
    Candidates,
    Choice,
    draw_client_exponentials,
    smallest,
)
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.checks import check_number

# Quantile at which utilities are clipped.
CLIP_QUANTILE = 0.98
# Number of rounds in each of the two windows whose utilities are compared.
PACER_WINDOW = 20
# Increase of `percentile` if the utility changes by at most 10% between these windows.
PACER_STEP = 5.0


class OortState(NamedTuple):
    """The statistics from earlier rounds by which `Oort` selects among the K clients.

    Attributes:
        utility: Each client's example count times its mean loss, in the last round in which it
            trained, [K]; NaN if it has never trained.
        seconds: Simulated seconds that each client needed in its last round, [K].
        last: Number of each client's last round, counted from 1, [K].
        means: Mean utility of the participants in each of the last 2 * `PACER_WINDOW` rounds.
        percentile: Clients slower than this percentile of `seconds` are penalized. It is raised
            when the mean utility stagnates.
    """

    utility: FloatArray
    seconds: FloatArray
    last: IntArray
    means: FloatArray
    percentile: float


@dataclass(frozen=True)
class Oort(Choice):
    """Oort: select some clients by utility, and the rest among clients that have not trained yet.

    A client's utility is the number of examples that it trained on times their loss. The utility is
    raised for clients that have not taken part for a long time, and lowered for slow clients.

    Reference: Lai, Zhu, Madhyastha, Chowdhury. 2021. https://arxiv.org/abs/2010.06081

    Attributes:
        exploration: Fraction of new clients in the first cohort.
        decay: Factor by which this fraction is multiplied in each round.
        least_exploration: Lower bound of this fraction.
        cut_off: Clients are drawn among those whose utility is at least `cut_off` times the utility
            of the last client that would make the cohort.
        penalty: Exponent of (preferred duration / duration), the factor for slower clients; 0
            disables the penalty.
        percentile: Percentile of the clients' durations that is the initial preferred duration.
    """

    exploration: float = 0.9
    decay: float = 0.95
    least_exploration: float = 0.2
    cut_off: float = 0.7
    penalty: float = 2.0
    percentile: float = 10.0

    def __post_init__(self) -> None:
        """Raise ValueError for a share outside [0, 1], or a negative exponent."""
        for name in ("exploration", "decay", "least_exploration", "cut_off"):
            check_number(f"sampling.{name}", value := getattr(self, name))
            if not 0 <= value <= 1:
                raise ValueError(f"sampling.{name} must be in [0, 1], got {value}")
        check_number("sampling.penalty", self.penalty, least=0)
        check_number("sampling.percentile", self.percentile, least=0)

    def init(self, num_clients: int) -> OortState:
        unknown = np.full(num_clients, np.nan)
        never = np.zeros(num_clients, dtype=np.int64)
        return OortState(
            unknown, unknown, never, np.zeros(2 * PACER_WINDOW), float(self.percentile)
        )

    def choose(self, state: OortState, candidates: Candidates) -> IntArray:
        clients = candidates.clients
        wanted = candidates.wanted
        is_new = np.isnan(state.utility[clients])
        new = clients[is_new]
        known = clients[~is_new]
        exploration = self.exploration * self.decay**candidates.round_index
        num_exploited = int(wanted * (1 - max(exploration, self.least_exploration)) + 1e-9)
        # If there are too few new clients or too few known clients, the other group fills up.
        num_exploited = min(max(num_exploited, wanted - len(new)), len(known))
        cohort = smallest(draw_client_exponentials(new, candidates), new, wanted - num_exploited)
        if num_exploited:
            scores = self.scores(state, known, candidates.round_index + 1)
            eligible = scores >= self.cut_off * np.sort(scores)[-num_exploited]
            keys = draw_client_exponentials(known[eligible], candidates) / scores[eligible]
            cohort = np.union1d(cohort, smallest(keys, known[eligible], num_exploited))
        return cohort

    def scores(self, state: OortState, clients: IntArray, number: int) -> FloatArray:
        """Return the scores [S] of clients that have taken part; `number` counts rounds from 1."""
        utility = state.utility[clients]
        seconds = state.seconds[clients]
        lowest = utility.min()
        cap = np.quantile(utility, CLIP_QUANTILE)
        scaled = (np.minimum(utility, cap) - lowest) / max(cap - lowest, 1e-12)
        scores = scaled + np.sqrt(0.1 * np.log(number) / state.last[clients])
        if state.percentile >= 100:
            return scores
        preferred = float(np.percentile(seconds, state.percentile))
        return scores * compute_straggler_penalty(seconds, preferred, self.penalty)

    def observe(self, state: OortState, attendance: Attendance) -> OortState:
        clients = attendance.clients
        number = attendance.round_index + 1
        if len(clients) == 0:
            return state
        utility = state.utility.copy()
        seconds = state.seconds.copy()
        last = state.last.copy()
        utility[clients] = compute_statistical_utility(attendance.examples, attendance.losses)
        seconds[clients] = attendance.seconds
        last[clients] = number
        means = np.append(state.means[1:], utility[clients].mean())
        previous = means[:PACER_WINDOW].sum()
        recent = means[PACER_WINDOW:].sum()
        stalls = (
            number >= 2 * PACER_WINDOW
            and number % PACER_WINDOW == 0
            and abs(recent - previous) <= previous / 10
        )
        return OortState(utility, seconds, last, means, state.percentile + PACER_STEP * stalls)


def compute_statistical_utility(example_counts: IntArray, mean_losses: FloatArray) -> FloatArray:
    """Return Oort's estimate of each client's value for training: example count times mean loss.

    The Oort paper uses the root mean square of the losses instead of their mean.
    """
    return example_counts * mean_losses


def compute_straggler_penalty(
    durations: FloatArray, preferred_duration: float, exponent: float
) -> FloatArray:
    """Return the factor by which Oort lowers each client's selection score for being slow.

    The factor is min(1, `preferred_duration` / `durations`) ** `exponent`.
    `durations` holds each client's round duration in seconds.
    `preferred_duration` is the longest duration that is not penalized.

    >>> compute_straggler_penalty(np.array([5.0, 20.0]), 10.0, 2.0)
    array([1.  , 0.25])
    """
    return np.minimum(preferred_duration / np.maximum(durations, 1e-12), 1.0) ** exponent
