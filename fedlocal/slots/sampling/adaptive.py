"""Samplings that prefer clients by updates or losses: importance, power-of-choice and Oort."""

from dataclasses import dataclass
from typing import Literal, NamedTuple, get_args

import numpy as np

from fedlocal.slots.capabilities import IgnoresSeconds
from fedlocal.slots.component import Guarantee
from fedlocal.slots.sampling.base import (
    Attendance,
    Candidates,
    Choice,
    cohort_size,
    draw_client_exponentials,
    draw_client_uniforms,
    smallest,
)
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.rng import Purpose, derive_step_seeds
from fedlocal.vectors.trees import Tree

Losses = Literal["fresh", "last"]

# Quantile at which utilities are clipped.
CLIP_QUANTILE = 0.98
# Number of rounds in each of the two windows whose utilities are compared.
PACER_WINDOW = 20
# Increase of `percentile` if the utility changes by at most 10% between these windows.
PACER_STEP = 5.0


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

    They are proportional to `weighted_norms` [K], the aggregation weights times the update norms,
    but capped at 1. Their sum is the expected `cohort_size`.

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


@dataclass(frozen=True)
class PowerOfChoice(Choice, IgnoresSeconds):
    """Power-of-choice: select the clients with the largest losses among d random candidates.

    Candidates are drawn in proportion to their dataset sizes. The selection is deliberately biased
    toward clients on which the model performs badly: the loss falls faster, but toward a point that
    is not quite the optimum of the mean loss. If d is the cohort size this is plain sampling, and
    if d is the number of clients it is greedy.

    Reference: Cho, Wang, Joshi. 2020. https://arxiv.org/abs/2010.01243

    Attributes:
        candidates: Number of candidates, d. None uses twice the cohort size, capped at all clients.
        losses: "fresh": the candidates receive the model, compute its loss on all of their examples
            and report it before the round. "last": the mean loss of the local steps in the last
            round of each client, which costs no message; clients without a loss are selected first.
    """

    candidates: int | None = None
    losses: Losses = "fresh"

    def __post_init__(self) -> None:
        if self.candidates is not None:
            check_integer("sampling.candidates", self.candidates, 1)
        if self.losses not in get_args(Losses):
            raise ValueError(
                f"sampling.losses must be {' or '.join(get_args(Losses))}, got {self.losses!r}"
            )

    @property
    def polls(self) -> bool:
        """Whether candidates report their loss before the round, as with losses="fresh"."""
        return self.losses == "fresh"

    def check(self, num_clients: int, participation: float) -> None:
        size = cohort_size(num_clients, participation)
        if self.candidates is not None and not size <= self.candidates <= num_clients:
            raise ValueError(
                f"sampling.candidates must be from {size}, the size of a cohort, to {num_clients},"
                f" the number of clients, got {self.candidates}"
            )

    def init(self, num_clients: int) -> Tree:
        return () if self.polls else np.full(num_clients, np.inf)

    def ask(self, state: Tree, candidates: Candidates) -> IntArray:
        clients = candidates.clients
        size = 2 * candidates.wanted if self.candidates is None else self.candidates
        keys = draw_client_exponentials(clients, candidates) / candidates.counts[clients]
        return smallest(keys, clients, size)

    def choose(self, state: Tree, candidates: Candidates) -> IntArray:
        asked = candidates.asked
        losses = candidates.losses
        if not self.polls:
            asked = self.ask(state, candidates)
            losses = state[asked]
        # Break ties with new random numbers: the numbers that selected the candidates are biased,
        # being smaller for candidates with fewer examples.
        keys = derive_step_seeds(
            candidates.seed, Purpose.SAMPLING, asked, candidates.round_index, 1
        )
        order = np.lexsort((keys[:, 0], -losses))
        return np.sort(asked[order[: candidates.wanted]])

    def observe(self, state: Tree, attendance: Attendance) -> Tree:
        losses = state.copy()
        losses[attendance.clients] = attendance.losses
        return losses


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

    The clients' `durations` of a round are not penalized up to `preferred_duration`, in seconds.

    >>> compute_straggler_penalty(np.array([5.0, 20.0]), 10.0, 2.0)
    array([1.  , 0.25])
    """
    return np.minimum(preferred_duration / np.maximum(durations, 1e-12), 1.0) ** exponent
