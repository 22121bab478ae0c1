"""Torch optimizers that follow a run's learning rate schedule and gradient clipping.

All values that persist between rounds are in the parameter groups, so a `state_dict` is complete.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import compress
from math import isnan, nan
from operator import not_
from typing import Any

import torch
from torch import Tensor

from fedlocal.methods.errors import MethodError
from fedlocal.methods.flags import compute_finite_flag, convert_to_python_bools
from fedlocal.methods.step_schedule import find_active_lr_schedule, get_active_lr_schedule
from fedlocal.objective.widening import widen_to_float32
from fedlocal.slots import Rate
from fedlocal.slots.inner import Adam, AdamW, Momentum
from fedlocal.slots.inner.adamw import LayeredAdamW
from fedlocal.vectors.lengths import l2_norm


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
            norm = torch.stack([*map(_compute_norm, grads)]).norm()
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
    return not all(convert_to_python_bools(map(compute_finite_flag, gradients)))


def densify_gradients(optimizer: torch.optim.Optimizer) -> None:
    """Replace missing gradients by zeros, and sparse gradients by dense ones, in place.

    Momentum and weight decay then act on every trained parameter, as in the built-in strategies.
    Parameter groups of plain SGD, which has neither, are left unchanged.
    """
    for group in optimizer.param_groups:
        if group["weight_decay"] or group.get("momentum", True):
            for param in group["params"]:
                if param.requires_grad and (param.grad is None or param.grad.is_sparse):
                    param.grad = (
                        torch.zeros_like(param) if param.grad is None else param.grad.to_dense()
                    )


def _advance_effective_lr(param_group: dict[str, Any], has_momentum_state: bool) -> float:
    """Return the next SGD step's effective learning rate, which includes the effect of momentum.

    That rate is how far the step would move an imaginary parameter whose gradient is always 1.

    Args:
        param_group: The optimizer's parameter group. Its entry `unit_velocity`, the momentum buffer
            of the imaginary parameter, is advanced by one step.
        has_momentum_state: Whether the optimizer has momentum from an earlier step.
    """
    momentum = param_group["momentum"]
    velocity = 1.0
    if has_momentum_state and momentum:
        velocity += momentum * param_group.get("unit_velocity", 0.0) - param_group["dampening"]
    param_group["unit_velocity"] = velocity
    return float(param_group["lr"]) * (
        1 + momentum * velocity if param_group["nesterov"] else velocity
    )


def _compute_norm(grad: Tensor) -> Tensor:
    """Return the L2 norm of a dense or sparse gradient, in at least float32."""
    values = grad.coalesce().values() if grad.is_sparse else grad
    return l2_norm(widen_to_float32(values).flatten())
