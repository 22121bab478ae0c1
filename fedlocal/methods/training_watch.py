"""Observe whether a `train` hook changes weights without the run's steps, data or learning rate."""

from collections.abc import Iterator
from contextlib import contextmanager
from numbers import Real
from typing import Any

from torch import nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from fedlocal.methods.logs import (
    COUNTED_TWICE,
    CUSTOM_DATA,
    CUSTOM_LR,
    CUSTOM_SAMPLER,
    SKIPPED_ALL_STEPS,
    UNCOUNTED_STEPS,
)
from fedlocal.methods.optimizers import has_non_finite_gradient
from fedlocal.methods.packing import Packed, is_dense, unpack_view
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.methods.step_schedule import StepSchedule, find_active_lr_schedule


class TrainHookMisuseWatch:
    """Detects a `train` hook that ignores the run's data or learning rate, or miscounts steps.

    A user's hook may, for example, load its own dataset, so that the configured partition has no
    effect. The findings become warnings. One instance observes all clients and rounds in a process,
    because a hook may keep data or a learning rate for later rounds.
    """

    def __init__(self, sim: MethodSimulation) -> None:
        self._sim = sim
        self._has_used_data = False
        self._has_used_lr = False
        self._optimizer_steps = 0

    @contextmanager
    def observe(self, schedule: StepSchedule) -> Iterator[None]:
        """Count the optimizer steps in the block, and record any use of the run's data and lr."""

        def note_step(optimizer: Optimizer, *_: Any) -> None:
            if find_active_lr_schedule() is schedule:
                self._optimizer_steps += 1
                # The method's constructor may have copied the rate.
                self._has_used_lr = self._has_used_lr or _has_initial_lr(
                    optimizer, schedule.method_lr
                )

        self._optimizer_steps = 0
        with register_optimizer_step_pre_hook(note_step):
            yield
        self._has_used_data |= schedule.drawer.has_given_data
        self._has_used_lr |= (
            schedule.has_applied_run_lr or bool(schedule.queried_lrs) or schedule.lr is None
        )

    def report(
        self, schedule: StepSchedule, model: nn.Module, message: Packed, has_state: bool
    ) -> dict[str, float]:
        """Return diagnostics on what `train` bypassed, as entries for `Update.logs`.

        `has_state` says that the client has a stored state, which may hold data or a learning rate
        that the client read in another process.
        """
        drawer = schedule.drawer
        has_custom_loader = drawer.has_read_dataset and self._optimizer_steps > 2 * drawer.steps
        bypasses = {
            UNCOUNTED_STEPS: not drawer.steps or (has_custom_loader and not drawer.reported_steps),
            CUSTOM_DATA: not (has_state or self._has_used_data),
            CUSTOM_LR: not (has_state or self._has_used_lr or self._sim.hooks.has_read_lr),
            CUSTOM_SAMPLER: drawer.reported_steps
            and drawer.epoch.is_weighted
            and not drawer.has_used_sampler,
        }
        is_doubled = drawer.steps == 2 * drawer.reported_steps > 0
        diagnostics: dict[str, Any] = {COUNTED_TWICE: is_doubled and not drawer.has_read_dataset}
        if any(bypasses.values()) and (
            self._optimizer_steps or self._has_new_weights(model, message)
        ):
            diagnostics |= bypasses
        if schedule.has_optimizer and drawer.steps and not self._optimizer_steps:
            diagnostics[SKIPPED_ALL_STEPS] = (
                schedule.has_overflow
                or has_non_finite_gradient(model.parameters())
                or self._has_new_weights(model, message) is False
            )
        return {name: 1.0 for name, holds in diagnostics.items() if holds}

    def _has_new_weights(self, model: nn.Module, message: Packed) -> bool | None:
        """Return whether a weight differs from its broadcast and initial value; None if unknown."""
        sim = self._sim
        broadcast = unpack_view(message, sim.constants)
        if sim.model is None or sim.keeps_models or not isinstance(broadcast, dict):
            return None
        initial = dict(sim.model.named_parameters())
        is_known = True
        for name, parameter in model.named_parameters():
            if not parameter.requires_grad:
                continue
            earlier: list[Any] = [broadcast.get(name), initial.get(name)]
            if not all(map(is_dense, earlier)):
                is_known = False
            elif not any(parameter.equal(one.to(parameter)) for one in earlier):
                return True
        return False if is_known else None


def _has_initial_lr(optimizer: Optimizer, lr: Any) -> bool:
    """Return whether any parameter group's initial learning rate equals `lr`."""
    group_lrs = (group.get("initial_lr", group.get("lr")) for group in optimizer.param_groups)
    return isinstance(lr, Real) and any(isinstance(one, Real) and one == lr for one in group_lrs)
