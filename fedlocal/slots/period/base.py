"""The slot of the period, which is the number of local steps per round, and its schedules."""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf, isfinite

import numpy as np
from numpy.typing import NDArray

from fedlocal.slots.capabilities import DrawsEpochs
from fedlocal.slots.component import Component, Guarantee
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.checks import check_integer, check_number, check_seed
from fedlocal.vectors.rng import (
    Purpose,
    create_generator,
    derive_client_rng_keys,
    map_to_unit_interval,
)
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class Period(Component):
    """Base class of rules for the number of local steps in a round."""

    @property
    def requires(self) -> frozenset[Guarantee]:
        """`HONEST_REPORTS` if the rule observes the clients' mean loss."""
        reads_reports = self.column == "local_loss"
        return frozenset({Guarantee.HONEST_REPORTS}) if reads_reports else frozenset()

    @property
    def reads_clock(self) -> bool:
        """Whether the number of steps depends on simulated seconds."""
        return False

    @property
    def seconds_limit(self) -> float:
        """Simulated seconds of computation after which clients stop; infinite for no limit."""
        return inf

    @property
    def column(self) -> str | None:
        """Name of the metrics column that `observe` needs, or None."""
        return None

    def init(self) -> Tree:
        """Return the state before the first round."""
        return ()

    @abstractmethod
    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        """Return each client's number of local steps, [S]; `epoch` [S] is its batches per epoch."""

    def steps_in(self, rounds: int) -> int | None:
        """Return the total local steps in `rounds` rounds; None if not known before the run."""
        return None

    def observe(self, state: Tree, metrics: dict[str, float | None]) -> Tree:
        """Return the state updated with the metrics of the finished round."""
        return state


@dataclass(frozen=True)
class ConstantPeriod(Period):
    """A constant period of H local steps.

    Attributes:
        period: H, the number of local steps in every round.
    """

    period: int

    def __post_init__(self) -> None:
        check_period("period (H)", self.period)

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        return np.full(len(epoch), self.period)

    def steps_in(self, rounds: int) -> int:
        return rounds * self.period


@dataclass(frozen=True)
class SwitchPeriod(Period):
    """A schedule that changes the number of local steps once, at round `at` (counted from 0).

    Attributes:
        before: Number of local steps per round before the switch.
        after: Number of local steps per round from the switch on.
        at: First round that uses `after`.
    """

    before: int
    after: int
    at: int

    def __post_init__(self) -> None:
        check_period("period before the switch", self.before)
        check_period("period (H)", self.after)
        check_integer("the switch round", self.at, 0)

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        return np.full(len(epoch), self.before if round_index < self.at else self.after)

    def steps_in(self, rounds: int) -> int:
        first = min(rounds, self.at)
        return first * self.before + (rounds - first) * self.after


@dataclass(frozen=True)
class Epochs(Period, DrawsEpochs):
    """A schedule that sets local training in epochs, so clients with more data take more steps.

    Attributes:
        epochs: Number of epochs per round, which may be fractional; the steps are rounded up.
        max_epochs: If given, each client draws a whole number of epochs in every round, uniformly
            from `epochs` to `max_epochs` with both included. Privacy accounting assumes
            `max_epochs`.
    """

    epochs: float
    max_epochs: int | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        check_number("epochs", self.epochs, "; for example epochs=1", above=0)
        if self.max_epochs is not None:
            advice = "; clients draw a whole number from epochs to max_epochs"
            check_integer("epochs", self.epochs, 1, advice)
            check_integer("max_epochs", self.max_epochs, int(self.epochs), advice)

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Equal steps: clients of different sizes take different numbers of steps."""
        return frozenset({Guarantee.EQUAL_STEPS})

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        # The small allowance keeps 1.1 * 50 = 55.00000000000001 from becoming 56.
        max_epochs = self.max_epochs or self.epochs
        return np.maximum(1, np.ceil(max_epochs * epoch - 1e-9)).astype(np.int64)

    def drawn_shares(self, seed: int, round_index: int, clients: IntArray) -> FloatArray:
        if self.max_epochs is None:
            return np.ones(len(clients))
        keys = derive_client_rng_keys(seed, Purpose.EPOCHS, clients, round_index)
        uniforms = map_to_unit_interval(keys)
        extra = np.floor(uniforms * (self.max_epochs - self.epochs + 1))
        return (self.epochs + extra) / self.max_epochs


@dataclass(frozen=True)
class StepPeriod(Period):
    """A piecewise constant schedule of the number of local steps; rounds are counted from 0.

    Attributes:
        periods: Numbers of local steps per round, in the order in which they apply.
        at: Increasing rounds at which the next period begins; one fewer than `periods`.

    >>> StepPeriod(periods=(20, 10, 40), at=(5, 8)).steps((), 7, np.ones(2))
    array([10, 10])
    """

    periods: tuple[int, ...]
    at: tuple[int, ...]

    def __post_init__(self) -> None:
        # Lists of a configuration are not hashable.
        object.__setattr__(self, "periods", tuple(self.periods))
        object.__setattr__(self, "at", tuple(self.at))
        for period in self.periods:
            check_period("each of periods", period)
        if len(self.periods) != len(self.at) + 1 or list(self.at) != sorted(set(self.at)):
            raise ValueError(
                "at must hold increasing rounds, one fewer than there are periods, got"
                f" periods={list(self.periods)} and at={list(self.at)}"
            )

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        stage = int(np.searchsorted(self.at, round_index, side="right"))
        return np.full(len(epoch), self.periods[stage])

    def steps_in(self, rounds: int) -> int:
        lengths = np.diff(np.minimum([0, *self.at, rounds], rounds))
        return int(lengths @ self.periods)


@dataclass(frozen=True)
class GapSet(Period):
    """A schedule that lists the number of local steps of each round; the last number is repeated.

    Reference: Stich. Local SGD Converges Fast and Communicates Little. 2019 (the set I_T).
    https://arxiv.org/abs/1805.09767

    Attributes:
        gaps: Number of local steps in each round, beginning with the first round.
    """

    gaps: tuple[int, ...]

    def __post_init__(self) -> None:
        # Lists of a configuration are not hashable.
        object.__setattr__(self, "gaps", tuple(self.gaps))
        if not self.gaps:
            raise ValueError("gaps must hold at least one number of local steps, got none")
        for gap in self.gaps:
            check_period("each of gaps", gap)

    @classmethod
    def at_steps(cls, steps: Sequence[int]) -> GapSet:
        """Return the gaps for synchronization after these local steps, counted from 1.

        >>> GapSet.at_steps([1, 4, 10])
        GapSet(gaps=(1, 3, 6))
        """
        return cls(tuple(np.diff([0, *steps]).tolist()))

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        return np.full(len(epoch), self.gaps[min(round_index, len(self.gaps) - 1)])

    def steps_in(self, rounds: int) -> int:
        return sum(self.gaps[:rounds]) + max(0, rounds - len(self.gaps)) * self.gaps[-1]


@dataclass(frozen=True)
class FixedTime(Period):
    """A fixed compute time per round: each client takes as many steps as it can.

    A client that does not finish one step uploads nothing.

    Attributes:
        seconds: Simulated seconds of computation, without communication.
        most: Maximum number of local steps.
    """

    seconds: float
    most: int = 1000

    def __post_init__(self) -> None:
        check_number("seconds", self.seconds, above=0, infinite=True)
        check_integer("most", self.most, 1)

    @property
    def seconds_limit(self) -> float:
        return self.seconds

    @property
    def reads_clock(self) -> bool:
        return True

    @property
    def requires(self) -> frozenset[Guarantee]:
        """A barrier: the time limit ends a round for all clients."""
        return frozenset({Guarantee.BARRIER})

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Equal steps and full participation: slow clients take fewer steps, or none."""
        return frozenset({Guarantee.EQUAL_STEPS, Guarantee.FULL_PARTICIPATION})

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        return np.full(len(epoch), self.most)


@dataclass(frozen=True)
class Divided(Period):
    """A schedule that spreads `period` local steps evenly over every `parts` consecutive rounds.

    Streaming DiLoCo uses it to synchronize one fragment of the model in each of these rounds. The
    example shows the cumulative number of steps.

    >>> [Divided(10, 4).steps_in(rounds) for rounds in range(5)]
    [0, 2, 5, 7, 10]
    """

    period: int
    parts: int

    def __post_init__(self) -> None:
        """Raise ValueError unless each round has a step."""
        if isinstance(self.period, Period):
            raise ValueError(
                f"a period that is divided into {self.parts} fragments must be a number, got"
                f" {self.period}; leave period= out"
            )
        check_period("period (H)", self.period)
        if self.period < self.parts:
            raise ValueError(
                f"{self.parts} fragments need a period (H) of at least as many local steps, got"
                f" {self.period}; use a longer period, or fewer fragments"
            )

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        return np.full(len(epoch), self.steps_in(round_index + 1) - self.steps_in(round_index))

    def steps_in(self, rounds: int) -> int:
        return int(rounds * self.period // self.parts)


@dataclass(frozen=True)
class GeometricPeriod(Period):
    """A random period: after each local step, the round ends with probability 1 / `mean`.

    All clients use the same coin tosses. The tosses are derived from `seed`, so they need not be
    sent.

    Attributes:
        mean: Expected number of local steps per round, at least 1.
        seed: Seed of the coin tosses.

    >>> GeometricPeriod(1).steps((), 0, np.ones(2))
    array([1, 1])
    """

    mean: float
    seed: int = 0

    def __post_init__(self) -> None:
        hint = "; it is 1 / the probability of a synchronization"
        check_number("the mean period (H)", self.mean, hint, least=1)
        check_seed(self.seed)

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        coin = create_generator(self.seed, Purpose.COIN, 0, round_index)
        return np.full(len(epoch), coin.geometric(1 / self.mean))


def period_of(period: int | Period, epochs: float | None = None) -> Period:
    """Convert a number of local steps or epochs to a `Period`; `epochs` takes precedence.

    Args:
        period: Local steps per round, a number or a schedule.
        epochs: Local epochs per round. If given, `period` is ignored.
    """
    if epochs is not None:
        return Epochs(epochs)
    return period if isinstance(period, Period) else ConstantPeriod(period)


def check_period(name: str, value: int) -> None:
    """Raise ValueError unless value is a whole number >= 1.

    Args:
        name: Name of the argument, for the error message.
        value: The number of local steps to check.
    """
    check_number(name, value)
    if not isfinite(value) or value != int(value) or value < 1:
        raise ValueError(f"{name} must be a whole number of local steps >= 1, got {value}")
