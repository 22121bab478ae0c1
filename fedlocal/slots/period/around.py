"""Wrappers of a period whose steps or end depend on the simulated clock.

A period does not see the clock. The round finds these by `layer_of`, and applies their rules.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from fedlocal.slots.capabilities import EndsAtQuorum, GroupsArrivals, ScalesSteps
from fedlocal.slots.guarantees import Guarantee
from fedlocal.slots.period.base import Period
from fedlocal.slots.period.schedules import period_of
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.checks import check_number, check_whole
from fedlocal.vectors.trees import Tree

Kind = TypeVar("Kind")


@dataclass(frozen=True)
class Around(Period):
    """The steps, state and guarantees of `period`, which may be given as a number."""

    period: int | Period

    def __post_init__(self) -> None:
        """Raise ValueError for a number that is no period, or a rule that is given twice."""
        object.__setattr__(self, "period", period_of(self.period))
        if (twice := layer_of(self.within, type(self))) is not None:
            raise ValueError(
                f"period={twice} would be within a second {type(self).__name__}; if the method"
                " brings one, leave period= out"
            )

    @property
    def within(self) -> Period:
        """The period that this one is around."""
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
class BySpeed(Around, ScalesSteps):
    """Steps in proportion to a client's mean speed, so that all compute about equally long.

    The fastest client of the run takes those of `period`, and each takes at least one.

    Reference: Liu et al. Asynchronous Local-SGD Training for Language Modeling. 2024 (DyLU).
    https://arxiv.org/abs/2401.09135
    """

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also equal steps."""
        return super().breaks | {Guarantee.EQUAL_STEPS}

    def scaled(self, steps: IntArray, speeds: FloatArray) -> IntArray:
        """Return the steps [S] of clients with these shares [S] of the highest speed.

        >>> BySpeed(10).scaled(np.full(3, 10), np.array([1, 0.35, 0.01]))
        array([10,  3,  1])
        """
        # The small allowance keeps 100 * 0.29 = 28.999999999999996 from becoming 28.
        return np.maximum(1, np.floor(steps * speeds + 1e-9)).astype(np.int64)


@dataclass(frozen=True)
class Grace(Around, GroupsArrivals):
    """Asynchronous clients that arrive within `seconds` of a first one start again together.

    They read the model after all of their updates, at the end of that time or when none is missing.
    Behind a barrier all start together anyway.
    """

    seconds: float = 0.0

    def __post_init__(self) -> None:
        """Raise ValueError for a negative time."""
        super().__post_init__()
        check_number("grace", self.seconds, "; it counts simulated seconds", least=0, infinite=True)


@dataclass(frozen=True)
class Quorum(Around, EndsAtQuorum):
    """Clients compute until the first of them have finished their steps, and `grace` beyond.

    The others then send what they have done, and nothing without a whole step. Nobody waits for a
    client that has failed: where fewer than the quorum are at work, the last of them ends a round.

    Attributes:
        share: Share of the invited clients that make the quorum, rounded up.
        clients: Their number, in place of `share`.
        grace: Simulated seconds.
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
            check_whole("the number of clients in a quorum", self.clients, 1)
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
        """Return the second at which members stop that would finish at these seconds, [S].

        >>> Quorum(10, share=0.5, grace=0.5).stop(np.array([9.0, 1.0, 2.0]), invited=4)
        2.5
        """
        needed = self.clients or ceil(self.share * invited * (1 - 1e-9))
        return float(np.sort(finishes)[:needed][-1] + self.grace)


def layers(period: Period) -> Iterator[Period]:
    """Yield a period and those within it, the outermost first."""
    yield period
    if isinstance(period, Around):
        yield from layers(period.within)


def layer_of(period: Period, kind: type[Kind]) -> Kind | None:
    """Return the period of this kind among the `layers`; None if there is none."""
    return next((each for each in layers(period) if isinstance(each, kind)), None)
