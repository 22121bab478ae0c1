"""Wrappers of a period whose steps or end depend on the simulated clock.

A period does not see the clock. The round finds these wrappers with `find_period_of_type`, and
applies their rules.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil

import numpy as np
from numpy.typing import NDArray

from fedlocal.slots.capabilities import EndsAtQuorum, GroupsArrivals, ScalesSteps
from fedlocal.slots.guarantees import Guarantee
from fedlocal.slots.period.base import Period
from fedlocal.slots.period.schedules import period_of
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class PeriodWrapper(Period):
    """Base class of wrappers that add clock-dependent behavior to a schedule of local steps.

    For example, `Quorum` ends a round once enough clients have finished. By default, the step
    counts, the state and the compatibility requirements are those of the wrapped schedule.

    Attributes:
        period: The wrapped schedule, or a constant number of local steps per round.
    """

    period: int | Period

    def __post_init__(self) -> None:
        """Raise ValueError for an invalid number of steps, or a wrapper that is applied twice."""
        object.__setattr__(self, "period", period_of(self.period))
        if (nested := find_period_of_type(self.within, type(self))) is not None:
            raise ValueError(
                f"period={nested} would be nested in a second {type(self).__name__}; if the method"
                " already has one, leave period= out"
            )

    @property
    def within(self) -> Period:
        """The wrapped period."""
        return period_of(self.period)

    @property
    def requires(self) -> frozenset[Guarantee]:
        return self.within.requires

    @property
    def breaks(self) -> frozenset[Guarantee]:
        return self.within.breaks

    @property
    def reads_clock(self) -> bool:
        return True

    @property
    def seconds_limit(self) -> float:
        return self.within.seconds_limit

    @property
    def column(self) -> str | None:
        return self.within.column

    def init(self) -> Tree:
        return self.within.init()

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        return self.within.steps(state, round_index, epoch)

    def observe(self, state: Tree, metrics: dict[str, float | None]) -> Tree:
        return self.within.observe(state, metrics)


@dataclass(frozen=True)
class BySpeed(PeriodWrapper, ScalesSteps):
    """Local steps in proportion to each client's mean speed, so that compute times are similar.

    The fastest client of the run takes the number of steps that `period` gives, and every client
    takes at least one step.

    Reference: Liu et al. Asynchronous Local-SGD Training for Language Modeling. 2024 (DyLU).
    https://arxiv.org/abs/2401.09135

    Attributes:
        period: Number of local steps of the fastest client, or a `Period` that gives this number.
    """

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also `EQUAL_STEPS`."""
        return super().breaks | {Guarantee.EQUAL_STEPS}

    def scaled(self, steps: IntArray, speeds: FloatArray) -> IntArray:
        """Return the clients' steps [S], given their speeds [S] as fractions of the highest.

        >>> BySpeed(10).scaled(np.full(3, 10), np.array([1, 0.35, 0.01]))
        array([10,  3,  1])
        """
        # The small allowance keeps 100 * 0.29 = 28.999999999999996 from becoming 28.
        return np.maximum(1, np.floor(steps * speeds + 1e-9)).astype(np.int64)


@dataclass(frozen=True)
class Grace(PeriodWrapper, GroupsArrivals):
    """A grace period in asynchronous training: clients that finish close in time restart together.

    The grace period begins with the first arrival, and ends after `seconds` or when all clients
    have arrived. The clients then receive the model that includes all of their updates. In
    synchronous rounds all clients start together anyway.

    Attributes:
        period: Number of local steps per round, or a `Period` that gives this number.
        seconds: Length of the grace period in simulated seconds.
    """

    seconds: float = 0.0

    def __post_init__(self) -> None:
        """Raise ValueError for a negative time."""
        super().__post_init__()
        check_number("grace", self.seconds, "; it counts simulated seconds", least=0, infinite=True)


@dataclass(frozen=True)
class Quorum(PeriodWrapper, EndsAtQuorum):
    """End a round `grace` seconds after a quorum of clients has finished its local steps.

    The other clients then send their partial work; a client that has not completed one step sends
    nothing. The server does not wait for a failed client: if fewer clients than the quorum are
    working, the last of them ends the round.

    Attributes:
        period: Number of local steps per round, or a `Period` that gives this number.
        share: Fraction of the sampled clients that form the quorum, rounded up.
        clients: Number of clients that form the quorum, instead of `share`.
        grace: Simulated seconds for which clients continue after the quorum is reached.
    """

    share: float = 0.5
    clients: int | None = None
    grace: float = 0.0

    def __post_init__(self) -> None:
        """Raise ValueError for a value outside its range."""
        super().__post_init__()
        check_number("share", self.share)
        if not 0 < self.share <= 1:
            raise ValueError(
                f"the share of a quorum must be in (0, 1], got {self.share}; a number of clients is"
                " period.clients"
            )
        if self.clients is not None:
            check_integer("the number of clients in a quorum", self.clients, 1)
        check_number("grace", self.grace, "; it counts simulated seconds", least=0, infinite=True)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also a barrier: the quorum ends a round for all clients."""
        return super().requires | {Guarantee.BARRIER}

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also equal steps and full participation: slow clients take fewer steps, or none."""
        return super().breaks | {Guarantee.EQUAL_STEPS, Guarantee.FULL_PARTICIPATION}

    def stop(self, finishes: FloatArray, invited: int) -> float:
        """Return the time at which the cohort stops, given each client's finishing time, [S].

        >>> Quorum(10, share=0.5, grace=0.5).stop(np.array([9.0, 1.0, 2.0]), invited=4)
        2.5
        """
        needed = self.clients or ceil(self.share * invited * (1 - 1e-9))
        return float(np.sort(finishes)[:needed][-1] + self.grace)


def iter_nested_periods(period: Period) -> Iterator[Period]:
    """Yield a schedule of local steps and each schedule that it wraps, the outermost first."""
    yield period
    if isinstance(period, PeriodWrapper):
        yield from iter_nested_periods(period.within)


def find_period_of_type[Kind](period: Period, period_class: type[Kind]) -> Kind | None:
    """Return the outermost schedule of local steps that is an instance of `period_class`, or None.

    Schedules can be nested, as in `Quorum(BySpeed(10))`. The search covers `period` itself and
    every schedule that it wraps.
    """
    return next(
        (each for each in iter_nested_periods(period) if isinstance(each, period_class)), None
    )
