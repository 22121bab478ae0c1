"""Observe whether a `train` hook changes weights without the run's steps, data or learning rate."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from fedlocal.methods.logs import COUNTED_TWICE, OWN_DATA, OWN_RATE, SKIPPED, UNCOUNTED
from fedlocal.methods.packing import Packed, is_dense, view
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.methods.step_schedule import StepSchedule, find_schedule


class TrainingWatch:
    """Observes the clients in one process. A hook may keep data or a rate for later rounds."""

    def __init__(self, sim: MethodSimulation) -> None:
        self._sim = sim
        self._has_data = False
        self._has_rate = False
        self._has_stepped = False

    @contextmanager
    def observe(self, schedule: StepSchedule) -> Iterator[None]:
        """Surround a client's hook."""

        def note_step(optimizer: Optimizer, *_: Any) -> None:
            if find_schedule() is schedule:
                self._has_stepped = True
                # The method's constructor may have copied the rate.
                self._has_rate = self._has_rate or _has_rate(optimizer, schedule.method_lr)

        self._has_stepped = False
        with register_optimizer_step_pre_hook(note_step):
            yield
        self._has_data |= schedule.drawer.has_given_data
        self._has_rate |= bool(schedule.stepped or schedule.read)

    def report(
        self, schedule: StepSchedule, model: nn.Module, message: Packed, has_state: bool
    ) -> dict[str, float]:
        """Return the entries for `Update.logs` after `train`.

        A client's state may hold data or a rate that it has read in another process.
        """
        drawer = schedule.drawer
        lacks = {
            UNCOUNTED: not drawer.steps,
            OWN_DATA: not (has_state or self._has_data),
            OWN_RATE: not (has_state or self._has_rate or self._sim.hooks.has_read_rate),
        }
        is_waiting = schedule.has_optimizer and not schedule.stepped
        facts = {COUNTED_TWICE: drawer.is_counted_twice}
        if is_waiting or any(lacks.values()):
            has_trained = self._has_stepped or self._has_new_weights(model, message)
            facts |= lacks if has_trained else {SKIPPED: is_waiting}
        return {name: 1.0 for name, holds in facts.items() if holds}

    def _has_new_weights(self, model: nn.Module, message: Packed) -> bool:
        """Return whether a weight of the working copy is neither the sent nor the initial one."""
        sim = self._sim
        sent = view(message, sim.constants)
        if sim.model is None or sim.keeps_models or not isinstance(sent, dict):
            return False
        initial = dict(sim.model.named_parameters())
        for name, parameter in model.named_parameters():
            known: list[Any] = [sent.get(name), initial.get(name)]
            if parameter.requires_grad and all(map(is_dense, known)):
                if not any(parameter.equal(one.to(parameter)) for one in known):
                    return True
        return False


def _has_rate(optimizer: Optimizer, rate: Any) -> bool:
    rates = (group.get("initial_lr", group.get("lr")) for group in optimizer.param_groups)
    return any(isinstance(one, int | float) and one == rate for one in rates)
