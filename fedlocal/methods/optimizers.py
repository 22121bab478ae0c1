"""The learning rate of each local step of a `fedlocal.Method`, and optimizers that follow it.

All values that persist between rounds are in the parameter groups, so a `state_dict` is complete.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import compress
from math import isnan, nan
from numbers import Real
from operator import not_
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from fedlocal.methods.batches import BatchDrawer
from fedlocal.methods.packing import are_all_finite
from fedlocal.methods.protocol import (
    CHANGED_LR,
    MEAN_LR,
    MISSING_EXAMPLES,
    READ_LR,
    READ_LR_ONCE,
    SCHEDULED_STEPS,
    STEPPED_OPTIMIZER,
    RunProtocol,
)
from fedlocal.objective.precision import widen_to_float32
from fedlocal.rounds.server import average_learning_rates
from fedlocal.slots import Rate
from fedlocal.slots.inner import Adam, AdamW, Momentum
from fedlocal.slots.inner.adamw import LayeredAdamW
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.checks import MethodError
from fedlocal.vectors.lengths import l2_norm

_ACTIVE_SCHEDULE: ContextVar[StepSchedule] = ContextVar("schedule")


class ClientOptimizer(torch.optim.Optimizer):
    """Base class of the torch optimizers that `client.optimizer()` returns to a method's hooks.

    Each step applies the run's learning rate schedule and gradient clipping.
    """

    @torch.no_grad()
    def clip(self) -> None:
        """Clip the joint norm of the gradients to `clip_norm` now, and not in the next `step`."""
        schedule = get_active_lr_schedule()
        schedule.get_record(self).is_clipped = True
        if (limit := schedule.protocol.clip_norm) is None:
            return
        grads = [
            p.grad for group in self.param_groups for p in group["params"] if p.grad is not None
        ]
        if grads:
            values = (one.coalesce().values() if one.is_sparse else one for one in grads)
            norm = torch.stack([l2_norm(widen_to_float32(one).flatten()) for one in values]).norm()
            # An overflow must not look like a gradient of zero; see `clip_to_norm`.
            factor = torch.where(norm.isinf(), torch.nan, (limit / norm).clamp(max=1.0))
            for grad in grads:
                grad.mul_(factor)

    @property
    def step_sum(self) -> float:
        """The sum of this round's effective learning rates: how far a gradient of 1 would move."""
        if not isinstance(self, torch.optim.SGD):
            raise MethodError(
                "optimizer.step_sum needs SGD, since Adam's steps are no multiples of the"
                " gradients; leave inner= out"
            )
        if isnan(total := get_active_lr_schedule().get_record(self).step_sum):
            raise MethodError(
                "optimizer.step_sum needs one learning rate and momentum for all parameter groups;"
                " create an optimizer for each group"
            )
        return total

    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Clip the gradients unless `clip` has, take a step, and advance the learning rate."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        schedule = get_active_lr_schedule()
        record = schedule.get_record(self)
        if not record.is_clipped and schedule.protocol.clip_norm is not None:
            self.clip()
        apply_lr_schedule(self)
        if isinstance(self, torch.optim.SGD):
            effective_lrs = {
                _advance_effective_lr(group, bool(self.state)) for group in self.param_groups
            }
            record.step_sum += effective_lrs.pop() if len(effective_lrs) == 1 else nan
        step: Any = super().step
        if getattr(step, "hooked", False):
            # Torch wraps the `step` of each class in the step hooks, which must run only once.
            step = partial(step.__wrapped__, self)
        step()
        schedule.record_step(self, record.position)
        record.position += 1
        record.is_clipped = False
        # A schedule need not have a rate after the last step.
        with suppress(IndexError):
            apply_lr_schedule(self)
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients, and note an overflow before the round's first step."""
        if (schedule := find_active_lr_schedule()) and not schedule.stepped_lrs:
            schedule.has_overflow |= any(
                has_non_finite_gradient(one["params"]) for one in self.param_groups
            )
        super().zero_grad(set_to_none)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state, and replace its learning rates by those of the current step."""
        super().load_state_dict(state_dict)
        # Outside of a hook there is no current step.
        with suppress(MethodError):
            apply_lr_schedule(self)


class ClientSGD(ClientOptimizer, torch.optim.SGD):
    """`torch.optim.SGD` with the run's learning rate schedule and gradient clipping."""


class ClientAdam(ClientOptimizer, torch.optim.Adam):
    """`torch.optim.Adam` with the run's learning rate schedule and gradient clipping."""


class ClientAdamW(ClientOptimizer, torch.optim.AdamW):
    """`torch.optim.AdamW` with the run's learning rate schedule and gradient clipping."""


def create_optimizer(params: Any, method_lr: Any = None) -> ClientOptimizer:
    """Create the run's configured optimizer for the client whose hook is running.

    Args:
        params: Parameters or parameter groups.
        method_lr: The calling method's `lr`. It is used only if it differs from that of the run's
            method, as when a hook calls the default `train` on a modified copy of the method.
    """
    schedule = get_active_lr_schedule()
    inner = schedule.protocol.inner
    first_lr = schedule.get_lr(0)
    lr = first_lr if method_lr is None or method_lr == schedule.method_lr else method_lr
    if isinstance(inner, AdamW):
        adam_class = ClientAdam if isinstance(inner, Adam) else ClientAdamW
        betas: Any = tuple(map(float, inner.betas))
        optimizer = adam_class(
            params, lr, betas=betas, eps=inner.eps, weight_decay=inner.weight_decay
        )
        if isinstance(inner, LayeredAdamW) and inner.decayed == "matrices" and inner.weight_decay:
            _exempt_vectors_from_decay(optimizer)
    elif isinstance(inner, Momentum) and inner.momentum:
        optimizer = ClientSGD(
            params,
            lr,
            momentum=inner.momentum,
            dampening=0,
            weight_decay=inner.weight_decay,
            nesterov=inner.nesterov,
        )
    else:
        optimizer = ClientSGD(params, lr, weight_decay=inner.weight_decay)
    for group in optimizer.param_groups:
        schedule.has_applied_run_lr |= group["lr"] is lr
        if isinstance(schedule.lr, Rate) and group["lr"] == first_lr:
            group["run_lr"] = first_lr
    apply_lr_schedule(optimizer)
    return optimizer


def _exempt_vectors_from_decay(optimizer: ClientOptimizer) -> None:
    """Move biases and gains to further groups without decay, unless their group has its own."""
    for group in [*optimizer.param_groups]:
        is_vector = [param.dim() < 2 for param in group["params"]]
        if group["weight_decay"] is not optimizer.defaults["weight_decay"] or not any(is_vector):
            continue
        exempt = group | {"weight_decay": 0.0}
        for key in group.keys() & {"params", "param_names"}:
            exempt[key] = [*compress(group[key], is_vector)]
            group[key] = [*compress(group[key], map(not_, is_vector))]
        optimizer.param_groups.append(exempt)


def apply_lr_schedule(optimizer: ClientOptimizer) -> None:
    """Set each parameter group's learning rate to the scheduled value for the next step.

    A group whose learning rate was set to a multiple of `client.lr` keeps that factor.
    """
    schedule = get_active_lr_schedule()
    scheduled_lr = schedule.get_lr(schedule.get_record(optimizer).position)
    if not isinstance(schedule.lr, Rate):
        return
    for group in optimizer.param_groups:
        previous_lr = group.get("run_lr", scheduled_lr)
        factor = group.get("lr_factor", 1.0)
        if previous_lr and group["lr"] != previous_lr * factor:
            if "initial_lr" in group or not schedule.queried_lrs:
                raise MethodError(
                    f"a scheduler or lr={group['lr']} would replace the run's rate={schedule.lr};"
                    " set a multiple of client.lr, such as 0.1 * client.lr, or leave rate= out"
                )
            factor = group["lr"] / previous_lr
        group.update(lr=scheduled_lr * factor, run_lr=scheduled_lr, lr_factor=factor)
    optimizer.defaults["lr"] = scheduled_lr


def has_non_finite_gradient(parameters: Iterable[Tensor]) -> bool:
    """Return whether a gradient is not finite, so that a `GradScaler` would skip its step."""
    gradients = (one.grad for one in parameters if one.grad is not None and not one.grad.is_sparse)
    return not are_all_finite(gradients)


def densify_gradients(optimizer: torch.optim.Optimizer) -> None:
    """Replace missing gradients by zeros, and sparse gradients by dense ones, in place.

    Momentum and weight decay then act on every trained parameter, as in the built-in strategies.
    Parameter groups of plain SGD, which has neither, are left unchanged.
    """
    for group in optimizer.param_groups:
        if group["weight_decay"] or group.get("momentum", True):
            for param in group["params"]:
                if param.requires_grad and param.grad is None:
                    param.grad = torch.zeros_like(param)
                elif param.requires_grad and param.grad.is_sparse:
                    param.grad = param.grad.to_dense()


def _advance_effective_lr(group: dict[str, Any], has_momentum_state: bool) -> float:
    """Return the next SGD step's effective learning rate, which includes the effect of momentum.

    That rate is how far the step would move an imaginary parameter whose gradient is always 1. The
    group's entry `unit_velocity`, the momentum buffer of that parameter, is advanced by one step.
    """
    momentum = group["momentum"]
    velocity = 1.0
    if has_momentum_state and momentum:
        velocity += momentum * group.get("unit_velocity", 0.0) - group["dampening"]
    group["unit_velocity"] = velocity
    return float(group["lr"]) * (1 + momentum * velocity if group["nesterov"] else velocity)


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
        custom_lrs = self._list_custom_lrs()
        diagnostics = {
            STEPPED_OPTIMIZER: bool(self.stepped_lrs),
            READ_LR: bool(self.queried_lrs),
            SCHEDULED_STEPS: self.num_steps,
            CHANGED_LR: bool(custom_lrs),
            READ_LR_ONCE: self._has_read_lr_only_once(),
            MISSING_EXAMPLES: self.drawer.missing_examples,
        }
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
