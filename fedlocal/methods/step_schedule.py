"""The learning rate of each local step of a `fedlocal.Method`, and the count of these steps."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property
from math import nan
from numbers import Real
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from fedlocal.methods.batches import BatchDrawer
from fedlocal.methods.errors import MethodError
from fedlocal.methods.logs import READ_RATE, SCHEDULED, STEPPED
from fedlocal.methods.protocol import RunProtocol
from fedlocal.slots import Rate
from fedlocal.utils.arrays import FloatArray

_ACTIVE: ContextVar["StepSchedule"] = ContextVar("schedule")


class RoundSteps(NamedTuple):
    """The place of a round in a schedule; see `Rate.at`.

    longest: The most batches that `client.batches()` yields for a client of the round.
    """

    round_index: int
    first_step: int
    longest: int

    def compute_rates(self, lr: Any, count: int) -> FloatArray:
        """Return the first rates of the round, [count]; NaN if `lr` is no number or schedule."""
        if isinstance(lr, Rate):
            return lr.at(self.round_index, self.first_step, max(count, self.longest))[:count]
        return np.full(count, lr if isinstance(lr, Real) else nan, np.float64)


@dataclass
class OptimizerRecord:
    """The steps of one optimizer in a round. position: The index of its next step's rate."""

    position: int
    step_sum: float = 0.0
    is_clipped: bool = False


@dataclass(eq=False)
class StepSchedule:
    """The steps during one call of a client's hook.

    Each optimizer counts its steps, starting where the round was when it was created. Optimizers
    that step in turn therefore share their rates, and one for each epoch continues the schedule.

    Attributes:
        method_lr: `Method.lr`.
        position: The number of rates that optimizers have used.
        has_optimizer: Whether the hook has an optimizer of the run. Otherwise batches are counted.
        is_read: Whether the hook has read `client.lr`.
    """

    protocol: RunProtocol
    method_lr: Any
    steps: RoundSteps
    drawer: BatchDrawer
    position: int = 0
    has_optimizer: bool = False
    is_read: bool = False

    def __post_init__(self) -> None:
        self.lr = self.protocol.rate or self.method_lr
        # A hook may create an optimizer in every step.
        self.records = WeakKeyDictionary[Any, OptimizerRecord]()

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Let `get_schedule` return this schedule."""
        token = _ACTIVE.set(self)
        try:
            yield
        finally:
            _ACTIVE.reset(token)

    def get_record(self, optimizer: Any) -> OptimizerRecord:
        """Return the record of an optimizer, which the first call creates."""
        self.has_optimizer = True
        return self.records.setdefault(optimizer, OptimizerRecord(self.position))

    def get_rate(self, position: int) -> Any:
        """Return the learning rate of a step of the round."""
        if not isinstance(self.lr, Rate):
            return self.lr
        if position >= len(self._rates):
            further = self.steps.compute_rates(self.lr, position + 1)[len(self._rates) :]
            self._rates = np.append(self._rates, further)
        return float(self._rates[position])

    def read_rate(self) -> Any:
        """Return the rate of the batch that the hook took last, also after that batch's step."""
        self.is_read, batch = True, self.drawer.drawn - 1
        if self.has_optimizer:
            batch = min(max(batch, self.position - 1), self.position)
        return self.get_rate(max(batch, 0))

    def report(self) -> dict[str, float]:
        """Return the entries for `Update.logs`."""
        facts = {STEPPED: self.position > 0, READ_RATE: self.is_read, SCHEDULED: self.count}
        return {name: float(value) for name, value in facts.items() if value}

    @property
    def count(self) -> int:
        """The number of steps by which the hook has advanced the schedule."""
        return self.position or self.drawer.drawn or self.drawer.steps

    @cached_property
    def _rates(self) -> FloatArray:
        return self.steps.compute_rates(self.lr, self.steps.longest)


def get_schedule() -> StepSchedule:
    """Return the schedule of the client whose hook runs."""
    if (schedule := _ACTIVE.get(None)) is None:
        raise MethodError("client.lr and client.optimizer() work only in setup_client and train")
    return schedule
