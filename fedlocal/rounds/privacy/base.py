"""Base classes of the mechanisms of differential privacy."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from fedlocal.rounds.privacy_accounting import Account, Cohorts, calibrate_noise
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Strategy
from fedlocal.slots.sampling import Sampling
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer, check_number

RELEASE_DESCRIPTION = (
    "the model after every round; the simulation's own measurements on the clients' examples, such"
    " as the train loss, are not counted"
)

# The methods of a sampling that select clients.
SELECTION_METHODS = "cohort", "select", "choose"


class PrivateMethod(NamedTuple):
    """A differentially private strategy with its privacy accounting.

    Attributes:
        strategy: The private version of the run's strategy.
        account: The privacy accountant; None if it needs the clients' data sizes, as for DP-SGD,
            and is therefore created later by `Privacy.applied`.
    """

    strategy: Strategy
    account: Account | None


@dataclass(frozen=True)
class Privacy(ABC):
    """Base class of differential privacy mechanisms, which modify the strategy of a run.

    Attributes:
        seed: A seed for the noise, which makes the run a repeatable simulation: epsilon does not
            hold against anyone who knows it. None draws a secret key.
        assume_public: States that no client's data went into the evaluation sets, initial weights
            and statistics whose origin the run cannot verify, which a budget otherwise refuses.
    """

    seed: int | None = field(default=None, kw_only=True)
    assume_public: bool = field(default=False, kw_only=True)

    def sampled(self, strategy: Strategy) -> Strategy:
        """Return the strategy with this mechanism's default client sampling."""
        return strategy

    @abstractmethod
    def method(
        self, strategy: Strategy, num_clients: int, participation: float, rounds: int
    ) -> PrivateMethod:
        """Return the differentially private version of a strategy, with its privacy accounting.

        Args:
            strategy: The strategy to make private.
            num_clients: Total number of clients.
            participation: Fraction of the clients that is sampled in each round.
            rounds: Number of rounds of the run.

        Raises:
            ValueError: The strategy has no private version.
        """

    def applied(self, sim: Simulation) -> Simulation:
        """Apply the mechanism outside the strategy, as to the gradients; return the new run."""
        return sim

    @abstractmethod
    def check(self, sim: Simulation) -> None:
        """Raise ValueError if another setting of the run invalidates the privacy guarantee."""


@dataclass(frozen=True)
class GaussianNoise(Privacy):
    """Base class of the Gaussian mechanisms, which clip contributions and add noise to their sum.

    Attributes:
        clip: Clipping norm C: the maximum norm of one protected client's or example's contribution
            to a sum.
        noise: Noise multiplier z: the noise added to the sum has standard deviation z C. None
            calibrates z to `epsilon`, or uses 1 without `epsilon`.
        epsilon: Privacy budget of the whole run, as an alternative to `noise`.
        delta: The delta of (epsilon, delta)-DP. It should be far below 1 / K for K clients.
        rounds: Number of rounds for which the noise is calibrated to `epsilon`; None uses the
            rounds of the run. A run may be extended up to this number.
        seed: A seed for the noise, which makes the run a repeatable simulation: epsilon does not
            hold against anyone who knows it. None draws a secret key.
        assume_public: States that no client's data went into the evaluation sets, initial weights
            and statistics whose origin the run cannot verify, which a budget otherwise refuses.
    """

    clip: float = 1.0
    noise: float | None = None
    epsilon: float | None = None
    delta: float = 1e-5
    rounds: int | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        """Raise ValueError for a number out of range, or for both noise and epsilon."""
        self._check_clip()
        if self.noise is not None:
            check_number("privacy.noise", self.noise, "; 0 adds no noise", least=0)
        if self.epsilon is not None:
            check_number("privacy.epsilon", self.epsilon, above=0)
        if self.rounds is not None:
            check_integer("privacy.rounds", self.rounds, 1)
        if self.noise is not None and self.epsilon is not None:
            raise ValueError(
                f"privacy.noise={self.noise:g} and privacy.epsilon={self.epsilon:g} both set the"
                " noise multiplier; leave one of them out"
            )
        if not 0 < self.delta < 1:
            raise ValueError(f"privacy.delta must be in (0, 1), got {self.delta}; 1e-5 is usual")

    def account(
        self, cohorts: Cohorts, strategy: Strategy, rounds: int, facts: Mapping[str, Any]
    ) -> Account:
        """Return the run's privacy accounting, with the noise given or calibrated to epsilon.

        `facts` are additional entries of the privacy report.
        """
        noise = 1.0 if self.noise is None else self.noise
        if self.epsilon is not None:
            planned = self.rounds or rounds
            planned = min(planned, strategy.rounds or planned)
            noise = calibrate_noise(self.epsilon, cohorts, self.delta, planned)
        return Account(cohorts, noise, self.delta, facts, budget=self.epsilon)

    def _check_clip(self) -> None:
        """Raise ValueError for invalid clipping settings."""
        advice = "; the median norm of the clipped updates or gradients is a usual choice"
        check_number("privacy.clip", self.clip, advice, above=0)


class ReleaseCounter:
    """Counts how many noisy outputs (releases) have used each client's data, for DP accounting.

    A release is a DP-SGD step, or a noisy sum of client updates.

    Args:
        num_clients: Number of clients, K.
        of_round: Maps a round index to the distinct ids of the clients that the round's releases
            use, [S], and their numbers of releases, [S] or one number for all.
    """

    def __init__(
        self, num_clients: int, of_round: Callable[[int], tuple[IntArray, IntArray | int]]
    ) -> None:
        self._of_round = of_round
        # Counts after the last requested number of rounds; larger requests continue from there.
        self._rounds = 0
        self._counts = np.zeros(num_clients, dtype=np.int64)

    def count_after(self, rounds: int) -> IntArray:
        """Return each client's number of releases after this number of rounds, [K]."""
        if rounds < self._rounds:
            self._rounds = 0
            self._counts = np.zeros_like(self._counts)
        for round_index in range(self._rounds, rounds):
            clients, releases = self._of_round(round_index)
            self._counts[clients] += releases
        self._rounds = rounds
        return self._counts.copy()


def is_unmodified_sampler(sampling: Sampling, *sampler_classes: type[Sampling]) -> bool:
    """Return whether a client sampler is an instance of `sampler_classes`, and selects alike.

    It is false for a subclass that overrides a selection method. Privacy accounting cannot rely on
    such a sampler, which may favor some clients or reveal which clients take part.
    """
    actual = type(sampling)
    return any(
        issubclass(actual, kind)
        and all(getattr(actual, part) is getattr(kind, part) for part in SELECTION_METHODS)
        for kind in sampler_classes
    )
