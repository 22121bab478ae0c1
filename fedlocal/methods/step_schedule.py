"""The learning rate of each local step of a `fedlocal.Method`, and the count of these steps."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property
from math import isnan, nan
from numbers import Real
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
from torch.utils.weak import WeakIdKeyDictionary

from fedlocal.methods.batches import BatchDrawer
from fedlocal.methods.errors import MethodError
from fedlocal.methods.logs import (
    CHANGED_LR,
    MEAN_LR,
    MISSING_EXAMPLES,
    READ_LR,
    READ_LR_ONCE,
    SCHEDULED_STEPS,
    STEPPED_OPTIMIZER,
)
from fedlocal.methods.protocol import RunProtocol
from fedlocal.rounds.round_info import average_learning_rates
from fedlocal.slots import Rate
from fedlocal.utils.arrays import FloatArray

_ACTIVE_SCHEDULE: ContextVar[StepSchedule] = ContextVar("schedule")


class RoundSteps(NamedTuple):
    """The range of steps that a round covers in the run's learning rate schedule.

    Attributes:
        round_index: The index of the round, from 0.
        first_step: The index of the round's first step in the schedule.
        max_steps: The most batches that `client.batches()` yields for any client of the round.
    """

    round_index: int
    first_step: int
    max_steps: int


@dataclass
class OptimizerRecord:
    """The progress of one optimizer within a round.

    Attributes:
        position: The index of its next step in the round's learning rates.
        step_sum: The sum of its SGD steps' learning rates, including the effect of momentum; NaN if
            the parameter groups disagree.
        is_clipped: Whether the gradients for the next step have been clipped already.
    """

    position: int
    step_sum: float = 0.0
    is_clipped: bool = False


@dataclass(eq=False)
class StepSchedule:
    """Provides the learning rates during one call of a client's hook, and records their use.

    Each optimizer counts its own steps. A new optimizer continues from the steps that its
    parameters have taken. So an optimizer created in each epoch follows the schedule, and the
    optimizer of another model restarts the schedule.

    Attributes:
        protocol: The run's settings for the optimizer and the schedule.
        method_lr: `Method.lr`.
        lr: The run's learning rate schedule, or else `method_lr`.
        steps: The round's place in the schedule.
        drawer: The source of the hook's batches.
        records: The progress of each optimizer.
        stepped_lrs: The learning rates that optimizers have used, by their positions in the round.
        queried_lrs: The learning rates that `client.lr` has returned.
        has_optimizer: Whether the hook has an optimizer from `client.optimizer()`.
        has_applied_run_lr: Whether a parameter group of a new optimizer has the run's learning
            rate.
        has_overflow: Whether an optimizer has discarded gradients that were not finite.
    """

    protocol: RunProtocol
    method_lr: Any
    steps: RoundSteps
    drawer: BatchDrawer
    stepped_lrs: dict[int, Any] = field(default_factory=dict)
    queried_lrs: dict[int, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.lr = self.protocol.rate or self.method_lr
        # A hook may create an optimizer, or a model, in every step.
        self.records = WeakKeyDictionary[Any, OptimizerRecord]()
        self._by_parameter = WeakIdKeyDictionary()
        self._latest_record = OptimizerRecord(position=0)
        self.has_optimizer = False
        self.has_applied_run_lr = False
        self.has_overflow = False
        # By the id of an optimizer's first parameter: (actual lr, scheduled lr) of each step.
        self._lr_history = dict[int, list[tuple[float, float]]]()

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Make this the schedule that `client.lr` and the optimizers use, within the block."""
        token = _ACTIVE_SCHEDULE.set(self)
        try:
            yield
        finally:
            _ACTIVE_SCHEDULE.reset(token)

    def get_record(self, optimizer: Any) -> OptimizerRecord:
        """Return an optimizer's progress in this round, and register the optimizer if it is new."""
        if optimizer not in self.records:
            self.has_optimizer = True
            params = [one for group in optimizer.param_groups for one in group["params"]]
            params = params if isinstance(self.lr, Rate) else []
            earlier = filter(None, map(self._by_parameter.get, params))
            self.records[optimizer] = OptimizerRecord(max([0, *(one.position for one in earlier)]))
            for one in params:
                self._by_parameter[one] = self.records[optimizer]
        self._latest_record = self.records[optimizer]
        return self._latest_record

    def record_step(self, optimizer: Any, position: int) -> None:
        """Record the scheduled and the actual learning rate of the round's step `position`.

        The actual value is that of the group whose initial lr is closest to the scheduled one.
        """
        self.stepped_lrs[position] = self.get_lr(position)
        scheduled = self.stepped_lrs[position]
        # `Method.lr` may be anything, such as a rate for each client.
        scheduled_lr = float(scheduled) if isinstance(scheduled, Real) else nan
        groups = [one for one in optimizer.param_groups if one["params"]]
        if groups:
            group = min(
                groups, key=lambda one: abs(one.get("initial_lr", one["lr"]) - scheduled_lr)
            )
            steps = self._lr_history.setdefault(id(groups[0]["params"][0]), [])
            steps.append((float(group["lr"]), scheduled_lr))

    def get_lr(self, position: int) -> Any:
        """Return the learning rate of a step of the round."""
        if not isinstance(self.lr, Rate):
            return self.lr
        num_known = len(self._scheduled_lrs)
        if position >= num_known:
            extended = self.lr.at(self.steps.round_index, self.steps.first_step, 2 * position)
            if not np.array_equal(extended[:num_known], self._scheduled_lrs):
                # The schedule spreads its rates over the round, so further steps keep the last.
                extended = np.pad(self._scheduled_lrs, (0, 2 * position - num_known), "edge")
            self._scheduled_lrs = extended
        return float(self._scheduled_lrs[position])

    def query_current_lr(self) -> Any:
        """Return and record `client.lr`: the lr for the latest batch, even after its step."""
        position = self.drawer.random_steps - 1
        steps_taken = self._latest_record.position
        # A hook may take its batches in advance, or use one for several steps.
        if self.stepped_lrs or (self.records and position - 1 not in self.queried_lrs):
            position = min(max(position, steps_taken - 1), steps_taken)
        position = max(position, 0)
        return self.queried_lrs.setdefault(position, self.get_lr(position))

    def report(self) -> dict[str, float]:
        """Return the diagnostics on steps and learning rates, as entries for `Update.logs`."""
        diagnostics = {
            STEPPED_OPTIMIZER: bool(self.stepped_lrs),
            READ_LR: bool(self.queried_lrs),
            SCHEDULED_STEPS: self.num_steps,
        }
        custom_lrs = self._list_custom_lrs()
        diagnostics[CHANGED_LR] = bool(custom_lrs)
        diagnostics[READ_LR_ONCE] = self._has_read_lr_only_once()
        diagnostics[MISSING_EXAMPLES] = self.drawer.missing_examples
        mean = (
            average_learning_rates(np.array(custom_lrs)) if custom_lrs else self.compute_mean_lr()
        )
        lr_entry = {} if isnan(mean) else {MEAN_LR: mean}
        return {name: float(value) for name, value in diagnostics.items() if value} | lr_entry

    @property
    def num_steps(self) -> int:
        """The steps to advance the schedule by: at least FedAvg's, and at most one per batch."""
        drawer = self.drawer
        steps_taken = len(self.stepped_lrs) or drawer.random_steps
        return min(max(steps_taken, self.steps.max_steps), drawer.steps)

    def compute_mean_lr(self) -> float:
        """Return the mean scheduled learning rate of the hook's steps; NaN if it is not numeric."""
        rates = [*(self.stepped_lrs or self.queried_lrs).values()] or [self.lr]
        if not isinstance(rates[0], Real):
            return nan
        return average_learning_rates(np.array(rates, np.float64))

    def _has_read_lr_only_once(self) -> bool:
        """Return whether the hook read `client.lr` for one step only, although it varies."""
        if self.stepped_lrs or len(self.queried_lrs) != 1 or not isinstance(self.lr, Rate):
            return False
        return len(np.unique(self._scheduled_lrs[: self.drawer.random_steps])) > 1

    def _list_custom_lrs(self) -> list[float]:
        """Return the actual lrs of the most used optimizer; [] if any followed the schedule."""
        if any(all(used == rate for used, rate in steps) for steps in self._lr_history.values()):
            return []
        return [used for used, _ in max(self._lr_history.values(), key=len, default=[])]

    @cached_property
    def _scheduled_lrs(self) -> FloatArray:
        """The scheduled learning rate of each step of the round; `get_lr` may extend it."""
        return self.lr.at(self.steps.round_index, self.steps.first_step, self.steps.max_steps)


def find_active_lr_schedule() -> StepSchedule | None:
    """Return the learning rate schedule of the client hook running in this thread, or None."""
    return _ACTIVE_SCHEDULE.get(None)


def get_active_lr_schedule() -> StepSchedule:
    """Return the learning rate schedule of the running client hook; raise MethodError if none."""
    if (schedule := find_active_lr_schedule()) is None:
        raise MethodError("client.lr and client.optimizer() work only in setup_client and train")
    return schedule
