"""A period that adapts to the training loss."""

from dataclasses import dataclass
from math import ceil, isclose, isfinite, sqrt
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.slots.period.base import Period
from fedlocal.slots.period.schedules import check_period
from fedlocal.utils.checks import check_number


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
        """Raise ValueError for a value outside its range."""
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
            return self._start_first_block(state, now, loss, lr)
        if now - state.start < self.block or lr == 0:
            return state
        return state._replace(
            period=self._compute_next_period(state, loss, lr), start=now, lr_at_choice=lr
        )

    def _start_first_block(
        self, state: AdaCommState, now: float, loss: float, lr: float
    ) -> AdaCommState:
        """Start the first block, and record the reference loss and learning rate."""
        if not loss > 0:
            raise ValueError(
                f"AdaComm divides losses by the first, which must be positive, got {loss};"
                " use a positive loss, or another period"
            )
        return AdaCommState(state.period, now, loss, lr, lr)

    def _compute_next_period(self, state: AdaCommState, loss: float, lr: float) -> int:
        """Compute the period of the next block."""
        ratio = (state.lr / lr) ** self.exponent * max(loss, 0.0) / state.loss
        period = ceil(sqrt(ratio) * self.initial_period)
        same_lr = self.exponent == 0 or isclose(lr, state.lr_at_choice)
        if period >= state.period and same_lr:
            period = ceil(self.gamma * state.period)
        return max(1, period)
