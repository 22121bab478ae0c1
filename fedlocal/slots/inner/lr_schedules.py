"""Learning rate schedules.

`by_round` keeps a round's first learning rate throughout the round, which some strategies require.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from fedlocal.slots.component import walk_fields
from fedlocal.slots.inner.base import InnerOptimiser, Rate, check_lr
from fedlocal.slots.period.base import Period
from fedlocal.utils.checks import check_integer, check_number


@dataclass(frozen=True)
class StepRate(Rate):
    """A step schedule: `lr` is multiplied by `drops[t]` from round t (counted from 0) on.

    Attributes:
        lr: Learning rate before the first drop.
        drops: Factor for each round in which the learning rate changes; the factors accumulate.

    >>> StepRate(0.1, {10: 0.5}).at(round_index=10, first_step=0, steps=2)
    array([0.05, 0.05])
    """

    lr: float
    drops: dict[int, float] = field(default_factory=dict[int, float], hash=False)
    batched_fields: ClassVar[tuple[str, ...]] = ("lr",)

    def __post_init__(self) -> None:
        check_lr(self.lr)

    def at(self, round_index: int, first_step: int, steps: int) -> NDArray[np.float64]:
        factors = [factor for start, factor in self.drops.items() if round_index >= start]
        return np.full(steps, self.lr * float(np.prod(factors)))


def step_rate(lr: float, at: Sequence[int], factor: float = 0.1) -> StepRate:
    """Return a step schedule: `lr` is multiplied by `factor` at each round of `at`, from 0.

    Args:
        lr: Initial learning rate.
        at: Rounds at which the learning rate drops, counted from 0.
        factor: Factor by which the learning rate is multiplied at each of these rounds.
    """
    return StepRate(lr, dict.fromkeys(at, factor))


@dataclass(frozen=True)
class ExponentialRate(Rate):
    """An exponential schedule: `lr` is multiplied by `factor` after every round.

    Attributes:
        lr: Learning rate of the first round.
        factor: Decay factor per round, in (0, 1].
    """

    lr: float
    factor: float = 0.99
    batched_fields: ClassVar[tuple[str, ...]] = ("lr", "factor")

    def __post_init__(self) -> None:
        check_lr(self.lr)
        check_number("factor", self.factor)
        if not 0 < self.factor <= 1:
            raise ValueError(f"factor must be in (0, 1], got {self.factor}; for example 0.99")

    def at(self, round_index: int, first_step: int, steps: int) -> NDArray[np.float64]:
        return np.full(steps, self.lr * self.factor**round_index)


@dataclass(frozen=True)
class CosineRate(Rate):
    """A cosine schedule from `lr` to `last` over `rounds` rounds, updated at every step.

    Time is measured in rounds, so that the schedule ends with the run for any number of local
    steps. Later rounds keep the last learning rate. The first `after` local steps use `lr`, and the
    whole cosine is spread over the remaining rounds. So `WarmupRate(CosineRate(0.1, 50, after=100),
    steps=100)` warms up and then decays, while without `after` the two schedules are multiplied.

    Attributes:
        lr: Initial learning rate.
        rounds: Number of rounds until the end of the decay.
        last: Learning rate that the cosine approaches, between 0 and `lr`.
        by_round: Whether all steps of a round use the learning rate of the round's first step.
        after: Number of local steps before the decay begins.

    >>> CosineRate(0.1, rounds=2).at(round_index=1, first_step=3, steps=2).round(4)
    array([0.05  , 0.0146])
    >>> CosineRate(0.1, rounds=2, after=2).at(round_index=0, first_step=0, steps=4).round(4)
    array([0.1   , 0.1   , 0.1   , 0.0933])
    """

    lr: float
    rounds: int
    last: float = 0.0
    by_round: bool = False
    after: int = 0
    batched_fields: ClassVar[tuple[str, ...]] = ("lr", "last")

    def __post_init__(self) -> None:
        _check_decay_schedule(self, "cosine")

    def at(self, round_index: int, first_step: int, steps: int) -> NDArray[np.float64]:
        progress = _compute_lr_decay_fractions(self, round_index, first_step, steps)
        return _compute_decayed_rates(self, progress)


@dataclass(frozen=True)
class LinearRate(Rate):
    """A learning rate that decays linearly from `lr` to `last` over `rounds` rounds.

    Attributes:
        lr: Initial learning rate.
        rounds: Number of rounds until the end of the decay; later rounds keep the last rate.
        last: Learning rate that the decay approaches, between 0 and `lr`.
        by_round: Whether all steps of a round use the learning rate of the round's first step.
        after: Number of local steps before the decay begins.

    >>> LinearRate(0.1, rounds=2).at(round_index=1, first_step=2, steps=2)
    array([0.05 , 0.025])
    """

    lr: float
    rounds: int
    last: float = 0.0
    by_round: bool = False
    after: int = 0
    batched_fields: ClassVar[tuple[str, ...]] = ("lr", "last")

    def __post_init__(self) -> None:
        _check_decay_schedule(self, "linear decay")

    def at(self, round_index: int, first_step: int, steps: int) -> NDArray[np.float64]:
        progress = _compute_lr_decay_fractions(self, round_index, first_step, steps)
        return _compute_decayed_rates(self, progress)


@dataclass(frozen=True)
class DecayBySteps(Rate):
    """A cosine or linear decay of which each round gets a part in proportion to its planned steps.

    Attributes:
        decay: The schedule, which by itself gives all rounds equal parts.
        period: The rounds' lengths, which must be known in advance.
    """

    decay: CosineRate | LinearRate
    period: Period

    def at(self, round_index: int, first_step: int, steps: int) -> NDArray[np.float64]:
        decay = self.decay
        steps_in: Any = self.period.steps_in
        start = steps_in(round_index)
        total = steps_in(decay.rounds)
        # A round that is cut short still covers its part.
        stride = (steps_in(round_index + 1) - start) / steps
        positions = start + stride * _list_schedule_step_offsets(steps, decay.by_round)
        last_position = steps_in(decay.rounds - 1) if decay.by_round else total - 1
        decayed_steps = np.maximum(np.minimum(positions, last_position) - decay.after, 0)
        return _compute_decayed_rates(decay, decayed_steps / max(total - decay.after, 1))


@dataclass(frozen=True)
class DecayUntilStep(Rate):
    """A cosine or linear decay over a number of local steps, in however many rounds they are taken.

    Attributes:
        decay: The schedule, whose `rounds` is not read.
        steps: The local steps until the end of the decay.
    """

    decay: CosineRate | LinearRate
    steps: int

    def at(self, round_index: int, first_step: int, steps: int) -> NDArray[np.float64]:
        positions = first_step + _list_schedule_step_offsets(steps, self.decay.by_round)
        decayed_steps = np.maximum(np.minimum(positions, self.steps - 1) - self.decay.after, 0)
        progress = decayed_steps / max(self.steps - self.decay.after, 1)
        return _compute_decayed_rates(self.decay, progress)


def _compute_decayed_rates(
    schedule: CosineRate | LinearRate, progress: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Return the learning rates after these fractions of a decay."""
    span = schedule.lr - schedule.last
    if isinstance(schedule, CosineRate):
        return schedule.last + span * (1 + np.cos(np.pi * progress)) / 2
    return schedule.last + span * (1 - progress)


def find_lr_decay_end_round(optimizer: InnerOptimiser) -> float:
    """Return the round in which an optimizer's cosine or linear learning rate decay ends.

    The result is infinity if the optimizer has no such schedule, or one that counts steps.
    """
    parts = [*walk_fields(optimizer)]
    if any(isinstance(part, DecayUntilStep) for part in parts):
        return np.inf
    decays = (part for part in parts if isinstance(part, CosineRate | LinearRate))
    return min((decay.rounds for decay in decays), default=np.inf)


def _check_decay_schedule(schedule: CosineRate | LinearRate, name: str) -> None:
    """Raise ValueError for an invalid setting of a decay schedule, called `name` in messages."""
    check_lr(schedule.lr)
    check_number(f"rounds of the {name}", schedule.rounds, least=1)
    check_number("last", schedule.last)
    if not 0 <= schedule.last <= schedule.lr:
        raise ValueError(f"last must be between 0 and lr = {schedule.lr}, got {schedule.last}")
    check_integer("after", schedule.after, 0, f"; it counts the local steps before the {name}")


def _compute_lr_decay_fractions(
    schedule: CosineRate | LinearRate, round_index: int, steps_before_round: int, num_steps: int
) -> NDArray[np.float64]:
    """Return the completed fraction of a decay, in [0, 1), at each step of a round."""
    rounds_per_step = 1 if schedule.by_round else 1 / num_steps
    step_indices = _list_schedule_step_offsets(num_steps, schedule.by_round)
    elapsed_rounds = round_index + rounds_per_step * step_indices
    # Estimate the rounds of the first `after` steps from the mean period; exact when they end.
    elapsed_steps = np.maximum(steps_before_round + step_indices, 1)
    delay_rounds = schedule.after * elapsed_rounds / elapsed_steps
    # Stops before the end, where the learning rate may be zero.
    capped_rounds = np.minimum(elapsed_rounds, schedule.rounds - rounds_per_step)
    decay_rounds = np.maximum(capped_rounds - delay_rounds, 0)
    return decay_rounds / np.maximum(schedule.rounds - delay_rounds, rounds_per_step)


@dataclass(frozen=True)
class InverseTimeRate(Rate):
    """An inverse-time schedule, eta_t = lr shift / (shift + t) in local step t.

    The learning rate starts at `lr` and is halved at t = shift.

    Attributes:
        lr: Initial learning rate.
        shift: Number of local steps after which the learning rate is halved.
        by_round: Whether all steps of a round use the learning rate of the round's first step.
    """

    lr: float
    shift: float
    by_round: bool = False
    batched_fields: ClassVar[tuple[str, ...]] = ("lr", "shift")

    def __post_init__(self) -> None:
        check_lr(self.lr)
        check_number("shift", self.shift, above=0)

    def at(self, round_index: int, first_step: int, steps: int) -> NDArray[np.float64]:
        elapsed_steps = first_step + _list_schedule_step_offsets(steps, self.by_round)
        return self.lr * self.shift / (self.shift + elapsed_steps)


def stich_rate(strong_convexity: float, shift: float, by_round: bool = False) -> InverseTimeRate:
    """Return Stich's schedule eta_t = 4 / (mu (a + t)) for local SGD on strongly convex losses.

    t counts local steps. The paper's convergence theorem requires a > max(16 kappa, H), where kappa
    is the condition number of the loss and H the number of local steps per round.

    Args:
        strong_convexity: The strong convexity constant mu of the loss, > 0.
        shift: The shift a, in local steps, > 0.
        by_round: Whether the learning rate stays constant within a round, at the value of the
            round's first step.

    Reference: Stich. Local SGD Converges Fast and Communicates Little. 2019.
    https://arxiv.org/abs/1805.09767
    """
    check_number("strong_convexity", strong_convexity, above=0)
    check_number("shift", shift, above=0)
    return InverseTimeRate(4 / (strong_convexity * shift), shift, by_round)


@dataclass(frozen=True)
class WarmupRate(Rate):
    """Linear warm-up: another schedule times a factor that grows to 1 in `steps` local steps.

    The factor of local step t is first + (1 - first) (t + 1) / steps, and 1 later.

    Attributes:
        rate: Schedule that is multiplied by the warm-up factor.
        steps: Length of the warm-up in local steps.
        first: Value from which the factor grows, in [0, 1].
        by_round: Whether all steps of a round use the factor of the round's first step.

    >>> WarmupRate(StepRate(0.1), steps=4).at(round_index=0, first_step=2, steps=3)
    array([0.075, 0.1  , 0.1  ])
    """

    rate: Rate
    steps: int
    first: float = 0.0
    by_round: bool = False
    batched_fields: ClassVar[tuple[str, ...]] = ("first",)

    def __post_init__(self) -> None:
        check_number("steps of the warm-up", self.steps, least=1)
        check_number("first", self.first)
        if not 0 <= self.first <= 1:
            raise ValueError(f"first must be a factor in [0, 1], got {self.first}")

    def at(self, round_index: int, first_step: int, steps: int) -> NDArray[np.float64]:
        elapsed_steps = first_step + _list_schedule_step_offsets(steps, self.by_round)
        progress = np.minimum(1.0, (elapsed_steps + 1) / self.steps)
        factor = self.first + (1 - self.first) * progress
        return factor * self.rate.at(round_index, first_step, steps)


def _list_schedule_step_offsets(num_steps: int, constant_within_round: bool) -> NDArray[np.float64]:
    """Return the offsets within a round at which a schedule is evaluated: 0, 1, ..., or all 0."""
    return np.zeros(num_steps) if constant_within_round else np.arange(num_steps, dtype=np.float64)
