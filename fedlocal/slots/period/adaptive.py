"""Periods that adapt during a run: to the simulated clock, or to the training loss.

A period does not see the clock. The round finds these wrappers with `find_period_of_type`, and
applies their rules.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil, isclose, isfinite, sqrt
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.slots.capabilities import EndsAtQuorum, GroupsArrivals, ScalesSteps
from fedlocal.slots.component import Guarantee
from fedlocal.slots.period.base import Period, check_period, period_of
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
    return next((one for one in iter_nested_periods(period) if isinstance(one, period_class)), None)


class AdaCommState(NamedTuple):
    """State of `AdaComm`, which adapts the number of local steps per round to the loss.

    A block is a stretch of rounds with the same number of local steps. Until the first loss is
    observed, all fields except `period` are 0.

    Attributes:
        period: tau_l, the number of local steps per round in the current block of rounds.
        start: Round or second in which the block started.
        loss: F_0, the loss of the first round.
        lr: eta_0, the learning rate of the first round.
        lr_at_choice: Learning rate at the time when `period` was chosen.
    """

    period: int
    start: float = 0.0
    loss: float = 0.0
    lr: float = 0.0
    lr_at_choice: float = 0.0


@dataclass(frozen=True)
class AdaComm(Period):
    """A schedule that reduces the local steps per round (the period) as the training loss falls.

    Training is divided into blocks of rounds. With the loss F_l and the learning rate eta_l at the
    start of block l, its period is tau_l = ceil(sqrt((eta_0 / eta_l)^p F_l / F_0) tau_0).

    If that is not below tau_{l-1}, tau_l = ceil(gamma tau_{l-1}), unless the learning rate has
    changed, which may lengthen the period. The first round measures F_0; blocks count from its end.

    Reference: Wang, Joshi. Adaptive Communication Strategies to Achieve the Best Error-Runtime
    Trade-off in Local-Update SGD. 2019. https://arxiv.org/abs/1810.08313

    Attributes:
        initial_period: tau_0, the number of local steps per round in the first block.
        gamma: Factor by which the period shrinks, in (0, 1).
        exponent: p, 1 or 3; 0 ignores the learning rate.
        block: Minimum length of a block; the block then ends with the next round that reports a
            loss and has a nonzero learning rate.
        unit: Unit of `block`, rounds or simulated seconds.
        loss: local_loss, known in every round, or train_loss, known when the run evaluates.
    """

    initial_period: int
    gamma: float = 0.5
    exponent: int = 1
    block: float = 10.0
    unit: Literal["rounds", "seconds"] = "rounds"
    loss: Literal["local_loss", "train_loss"] = "local_loss"

    def __post_init__(self) -> None:
        check_period("initial_period", self.initial_period)
        check_number("gamma", self.gamma)
        check_number("block", self.block, "; for example block=10", above=0)
        if not 0 < self.gamma < 1:
            raise ValueError(f"gamma must be in (0, 1), got {self.gamma}; the paper uses 0.5")
        if self.exponent not in (0, 1, 3):
            raise ValueError(f"exponent must be 0, 1 or 3, got {self.exponent}; 0 ignores lr")
        if self.unit not in ("rounds", "seconds"):
            raise ValueError(f"unit must be rounds or seconds, got {self.unit!r}")
        if self.loss not in ("local_loss", "train_loss"):
            raise ValueError(f"loss must be local_loss or train_loss, got {self.loss!r}")

    @property
    def reads_clock(self) -> bool:
        return self.unit == "seconds"

    @property
    def column(self) -> str:
        return self.loss

    def init(self) -> AdaCommState:
        return AdaCommState(self.initial_period)

    def steps(
        self, state: AdaCommState, round_index: int, epoch: NDArray[np.float64]
    ) -> NDArray[np.int64]:
        return np.full(len(epoch), state.period)

    def observe(self, state: AdaCommState, metrics: dict[str, float | None]) -> AdaCommState:
        loss = metrics[self.loss]
        lr = metrics["lr"]
        now = metrics["round" if self.unit == "rounds" else "sim_seconds"]
        if loss is None or lr is None or now is None or not isfinite(loss):
            return state
        if not state.loss:
            # The first block begins, with the reference loss and learning rate.
            if not loss > 0:
                raise ValueError(
                    f"AdaComm divides losses by the first, which must be positive, got {loss};"
                    " use a positive loss, or another period"
                )
            return AdaCommState(state.period, now, loss, lr, lr)
        if now - state.start < self.block or lr == 0:
            return state

        ratio = (state.lr / lr) ** self.exponent * max(loss, 0.0) / state.loss
        period = ceil(sqrt(ratio) * self.initial_period)
        same_lr = self.exponent == 0 or isclose(lr, state.lr_at_choice)
        if period >= state.period and same_lr:
            period = ceil(self.gamma * state.period)
        return state._replace(period=max(1, period), start=now, lr_at_choice=lr)
