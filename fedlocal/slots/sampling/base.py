"""The sampling slot, which selects the clients of a round, by default uniformly."""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal._compat.member_clashes import defines, is_meant, meant, ours
from fedlocal.slots.component import Component
from fedlocal.slots.guarantees import Guarantee
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.rng import Purpose, client_keys, unit_interval
from fedlocal.vectors.trees import Tree

NOBODY = np.zeros(0, dtype=np.int64)
NO_NUMBERS = np.zeros(0)


class Candidates(NamedTuple):
    """The clients that can be invited to a round, and what is known about them.

    clients: Their sorted ids, [A].
    num_clients: Number of all clients, K.
    participation: Desired share of all clients.
    seed: Seed of the run.
    round_index: Index of the round.
    counts: Number of examples of every client, [K].
    weigh: Returns the weights of some clients in the mean over them, which sum to 1.
    asked: Ids of those that `Sampling.ask` has named, [D].
    losses: Loss of the round's model on all examples of each of these, [D].
    """

    clients: IntArray
    num_clients: int
    participation: float
    seed: int
    round_index: int
    counts: FloatArray
    weigh: Callable[[IntArray], FloatArray]
    asked: IntArray = NOBODY
    losses: FloatArray = NO_NUMBERS

    @property
    def wanted(self) -> int:
        """Number of clients to invite: the cohort's size, or all that are available."""
        return min(cohort_size(self.num_clients, self.participation), len(self.clients))


class Attendance(NamedTuple):
    """Clients of a finished round, as the server knows them.

    round_index: Index of the round.
    invited: Ids of the clients that were asked, [I].
    clients: Ids of those whose updates arrived in time and count, [S].
    losses: Mean loss of the local steps of each, [S].
    seconds: Simulated seconds that each took to receive, compute and send, [S].
    examples: Number of different examples that each trained on, [S].
    norms: Euclidean length of the update of each, as the server decoded it, [S].
    """

    round_index: int
    invited: NDArray[np.int64]
    clients: NDArray[np.int64]
    losses: NDArray[np.float64]
    seconds: NDArray[np.float64]
    examples: NDArray[np.int64] = NOBODY
    norms: NDArray[np.float64] = NO_NUMBERS


@dataclass(frozen=True)
class Sampling(Component):
    """The rule that selects the cohort of a round.

    One that learns from former rounds also defines `init`, `select` and `observe`. Where clients
    are not always available, those of the cohort that are take part; a rule that is to choose among
    the available ones defines `choose`.
    """

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Honest reports if it observes; one that reads no losses and seconds overrides this."""
        observes = meant(type(self), "observe") is not Sampling.observe
        return frozenset({Guarantee.HONEST_REPORTS}) if observes else frozenset()

    @property
    def polls(self) -> bool:
        """Whether clients report the loss of the round's model before the choice, see `ask`."""
        return False

    def __init_subclass__(cls) -> None:
        """Let a subclass that defines a cohort have it, and not the choice that it inherits."""
        super().__init_subclass__()
        selects = "cohort" in vars(cls) or defines(cls, "select", Sampling.select)
        if selects and "choose" not in vars(cls) and is_meant(cls.choose, Sampling.choose):
            cls.choose = Sampling.choose

    def init(self, num_clients: int) -> Tree:
        """Return the state before the first round: arrays or tensors; () for none."""
        return ()

    @abstractmethod
    def cohort(
        self, num_clients: int, participation: float, seed: int, round_index: int
    ) -> NDArray[np.int64]:
        """Return the sorted client ids of a round; `participation` is the desired share."""

    def select(
        self, state: Tree, num_clients: int, participation: float, seed: int, round_index: int
    ) -> NDArray[np.int64]:
        """Return the sorted client ids of a round, given the state; by default `cohort` does."""
        return self.cohort(num_clients, participation, seed, round_index)

    def ask(self, state: Tree, candidates: Candidates) -> IntArray:
        """Return the available clients that report a loss; called where `polls` says so."""
        return candidates.clients

    def chances(self, state: Tree, candidates: Candidates) -> FloatArray | None:
        """Return the probability with which `choose` takes each available client, [A].

        Then the server's move is the sum over the cohort of weight / probability times change,
        whose expectation is the mean over all available clients. With None, the default, it is the
        mean over the cohort.
        """
        return None

    def choose(self, state: Tree, candidates: Candidates) -> IntArray:
        """Return the sorted ids of the available clients to invite; by default see `select`."""
        _, num_clients, participation, seed, round_index, *_ = candidates
        cohort = ours(self).select(state, num_clients, participation, seed, round_index)
        everyone = len(candidates.clients) == num_clients
        return cohort if everyone else cohort[np.isin(cohort, candidates.clients)]

    def observe(self, state: Tree, attendance: Attendance) -> Tree:
        """Return the state after a round; called where `init` returns one."""
        return state

    def check(self, num_clients: int, participation: float) -> None:
        """Raise ValueError, before a run, for settings that do not suit its numbers of clients."""


@dataclass(frozen=True)
class Choice(Sampling):
    """A sampling that is defined by `choose`."""

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Rounds as well: without a barrier there are no cohorts."""
        return super().requires | {Guarantee.BARRIER}

    def cohort(
        self, num_clients: int, participation: float, seed: int, round_index: int
    ) -> NDArray[np.int64]:
        """Return the first choice among clients that are all available and alike."""
        everyone, ones = np.arange(num_clients), np.ones(num_clients)
        candidates = Candidates(
            *(everyone, num_clients, participation, seed, round_index, ones),
            *(_equal_weights, everyone, ones),
        )
        return self.choose(self.init(num_clients), candidates)

    @abstractmethod
    def choose(self, state: Tree, candidates: Candidates) -> IntArray:
        """Return the sorted ids of the available clients to invite."""


@dataclass(frozen=True)
class UniformSampling(Sampling):
    """Uniform sampling without replacement.

    It is keyed by client id, so that a cohort does not depend on the order of calls.

    Reference: McMahan et al. 2017. https://arxiv.org/abs/1602.05629
    """

    def cohort(
        self, num_clients: int, participation: float, seed: int, round_index: int
    ) -> NDArray[np.int64]:
        clients, wanted = np.arange(num_clients), cohort_size(num_clients, participation)
        return _drawn(clients, wanted, seed, round_index)

    def choose(self, state: Tree, candidates: Candidates) -> IntArray:
        chooses = meant(type(self), "choose") is not UniformSampling.choose
        if type(self).cohort is not UniformSampling.cohort and not chooses:
            # The `choose` of this subclass is a helper of its cohort.
            return super().choose(state, candidates)
        return _drawn(
            candidates.clients, candidates.wanted, candidates.seed, candidates.round_index
        )


def _drawn(clients: IntArray, wanted: int, seed: int, round_index: int) -> IntArray:
    if wanted == len(clients):
        return clients
    keys = client_keys(seed, Purpose.SAMPLING, clients, round_index)
    # No two keys are equal, since they are a bijection of the ids.
    return np.sort(clients[np.argpartition(keys, wanted)[:wanted]])


def _equal_weights(clients: IntArray) -> FloatArray:
    return np.full(len(clients), 1 / len(clients))


def cohort_size(num_clients: int, participation: float) -> int:
    """Return the number of clients in a cohort, max(floor(participation K), 1).

    Args:
        num_clients: Total number of clients, K.
        participation: Fraction of the clients that is sampled in each round, in (0, 1].

    >>> cohort_size(100, 0.29)
    29
    """
    # The small allowance keeps 0.29 * 100 = 28.999999999999996 from becoming 28.
    return max(1, int(participation * num_clients + 1e-9))


def smallest(keys: NDArray[np.generic], clients: IntArray, count: int) -> IntArray:
    """Return the sorted ids of the `count` clients with the smallest keys, of equal ones the first.

    Args:
        keys: One sort key for each entry of `clients`.
        clients: Ids of the candidate clients.
        count: Number of clients to select.

    >>> smallest(np.array([0.5, 0.1, 0.3]), np.array([2, 4, 7]), 2)
    array([4, 7])
    """
    return np.sort(clients[np.argsort(keys, kind="stable")[:count]])


def exponentials(clients: IntArray, candidates: Candidates) -> FloatArray:
    """Return an exponential number of mean 1 for each client, in the order of its key.

    Divided by weights, the smallest ones are a draw without replacement in proportion to these.

    Reference: Efraimidis, Spirakis. 2006. https://doi.org/10.1016/j.ipl.2005.11.003
    """
    return -np.log1p(-uniforms(clients, candidates))


def uniforms(clients: IntArray, candidates: Candidates) -> FloatArray:
    """Return a number in [0, 1) for each client in this round."""
    keys = client_keys(candidates.seed, Purpose.SAMPLING, clients, candidates.round_index)
    return unit_interval(keys)
