"""Base classes of the mechanisms of differential privacy."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from fedlocal.rounds.privacy.accounting import Account, Cohorts, noise_for
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number, check_whole

if TYPE_CHECKING:
    from fedlocal.rounds.simulation import Simulation

RELEASED = (
    "the model after every round; the simulation's own measurements on the clients' examples, such"
    " as the train loss, are not counted"
)


class PrivateMethod(NamedTuple):
    """The private form of a method, and the account of its rounds unless `applied` makes it."""

    strategy: Strategy
    account: Account | None


@dataclass(frozen=True)
class Privacy(ABC):
    """A mechanism of differential privacy, which changes the method of a run."""

    def sampled(self, strategy: Strategy) -> Strategy:
        """Return the method with the sampling that stands where the run is given none."""
        return strategy

    @abstractmethod
    def method(
        self, strategy: Strategy, num_clients: int, participation: float, rounds: int
    ) -> PrivateMethod:
        """Return the private form of a method.

        Raises:
            ValueError: The method has none.
        """

    def applied(self, sim: "Simulation") -> "Simulation":
        """Return the run with what the mechanism changes besides the method."""
        return sim

    @abstractmethod
    def check(self, sim: "Simulation") -> None:
        """Raise ValueError if something else in the run breaks the guarantee."""


@dataclass(frozen=True)
class GaussianNoise(Privacy):
    """Privacy by clipping and Gaussian noise.

    Attributes:
        clip: C, the largest norm of what one who is protected adds to a sum.
        noise: z; the noise of the sum has the standard deviation z C. None takes what `epsilon`
            needs, or 1.
        epsilon: Epsilon of the whole run, in place of `noise`.
        delta: Probability for which epsilon need not hold; far below 1 / K.
        rounds: Number of rounds that `epsilon` is for; None for those of the run. A run that is
            made longer keeps its noise with the number with which it began.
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
            check_number("privacy.noise", self.noise, "; 0 adds none", least=0)
        if self.epsilon is not None:
            check_number("privacy.epsilon", self.epsilon, above=0)
        if self.rounds is not None:
            check_whole("privacy.rounds", self.rounds, 1)
        if self.noise is not None and self.epsilon is not None:
            raise ValueError(
                f"privacy.noise={self.noise:g} and privacy.epsilon={self.epsilon:g} say the same"
                " thing twice; leave one of them out"
            )
        if not 0 < self.delta < 1:
            raise ValueError(f"privacy.delta must be in (0, 1), got {self.delta}; 1e-5 is usual")

    def account(
        self, cohorts: Cohorts, strategy: Strategy, rounds: int, facts: Mapping[str, Any]
    ) -> Account:
        """Return the account of a run, with its noise or the one that its epsilon needs."""
        noise = 1.0 if self.noise is None else self.noise
        if self.epsilon is not None:
            planned = self.rounds or rounds
            planned = min(planned, strategy.rounds or planned)
            noise = noise_for(self.epsilon, cohorts, self.delta, planned)
        return Account(cohorts, noise, self.delta, facts, budget=self.epsilon)

    def _check_clip(self) -> None:
        advice = "; the median norm of what is clipped is usual"
        check_number("privacy.clip", self.clip, advice, above=0)
