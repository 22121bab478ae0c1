"""Check that the hooks of a `fedlocal.Method` use the settings, steps and data of the run."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from numbers import Real
from typing import Any

from torch import nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from fedlocal.methods.optimizers import (
    StepSchedule,
    find_active_lr_schedule,
    has_non_finite_gradient,
)
from fedlocal.methods.packing import Packed, is_dense, unpack_view
from fedlocal.methods.protocol import (
    AVERAGED_REPLIES,
    CHANGED_LR,
    COUNTED_TWICE,
    CUSTOM_DATA,
    CUSTOM_LR,
    CUSTOM_SAMPLER,
    READ_LR,
    READ_LR_ONCE,
    SKIPPED_ALL_STEPS,
    STEPPED_OPTIMIZER,
    UNCOUNTED_STEPS,
)
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.utils.checks import MethodError
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.user_code import read_signature

log = get_logger(__name__)

# Optimizer settings that a method's field may shadow, with the remedy for each.
_REMEDIES = {
    "momentum": "rename it, and give strategy.momentum or simulate(inner=)",
    "nesterov": "rename it, and give strategy.nesterov or simulate(inner=)",
    "weight_decay": "rename it, and give strategy.weight_decay or simulate(inner=)",
    "clip_norm": "give the run's clip_norm",
}
# For each diagnostic, the text that completes the warning "train changes weights ...".
_BYPASS_WARNINGS = {
    UNCOUNTED_STEPS: "without counted steps, so local_steps and the simulated time omit this work"
    " (take batches from client.loader() or client.batches(), or call client.count_steps(n))",
    CUSTOM_DATA: "without the run's data, so the partition and attacks on data have no effect (read"
    " client.dataset or client.loader())",
    CUSTOM_LR: "without reading the run's lr, so that setting has no effect and the column lr only"
    " repeats it (pass client.lr to your optimizer)",
    CUSTOM_SAMPLER: "without the WeightedRandomSampler of the run's DataLoader (give"
    " client.loader().sampler to your loader)",
    READ_LR_ONCE: "at one value of client.lr in each round, although the schedule changes within it"
    " (use client.optimizer(), read client.lr in every step, or set rate.by_round=true)",
}


class UnusedSettingsWatch:
    """Raises or warns if a `fedlocal.Method` ignores settings that the run was given.

    For example, the run's momentum has no effect if `train` never uses `client.optimizer()`. After
    each round, the watch reads the diagnostic flags that record what the method's hooks did.

    Attributes:
        has_changed_lr: Whether a client has changed the learning rate of `client.optimizer()`.
    """

    def __init__(self, sim: MethodSimulation) -> None:
        self._sim = sim
        self._name = type(sim.method).__name__
        self._is_postponed = False
        self.has_changed_lr = False
        self._seen_diagnostics = set[str]()

    def check_round(self, diagnostics: set[str], round_number: int, is_first: bool) -> None:
        """Raise or warn if the hooks ignored run settings in a round that had replies.

        Args:
            diagnostics: The names of the diagnostics that were reported in the round.
            round_number: The number of the round, from 1.
            is_first: Whether no local step has preceded the round.

        Raises:
            MethodError: The first round that trains has ignored a setting.
        """
        if is_first or self._is_postponed:
            # A `GradScaler` skips steps until its scale fits.
            self._is_postponed = (
                SKIPPED_ALL_STEPS in diagnostics and STEPPED_OPTIMIZER not in diagnostics
            )
            assumed = diagnostics | {STEPPED_OPTIMIZER} if self._is_postponed else diagnostics
            if faults := _list_unused_settings(self._sim, assumed):
                place = "first round" if is_first else f"round {round_number}"
                raise MethodError(f"{self._name}, {place}: {'; '.join(faults)}")
        if self._is_postponed and round_number == self._sim.rounds:
            for fault in _list_unused_settings(self._sim, diagnostics):
                log.warning("%s: client.optimizer() never took a step, so %s", self._name, fault)
        self.has_changed_lr |= CHANGED_LR in diagnostics
        _warn_of_shadowed_settings(self._sim, diagnostics)

        # Warn once each if `train` miscounts steps or bypasses the run's data, sampler or lr.
        if self._sim.hooks.has_read_lr:
            diagnostics = diagnostics - {CUSTOM_LR}
        unreported = diagnostics - self._seen_diagnostics
        self._seen_diagnostics |= diagnostics
        if bypasses := [text for name, text in _BYPASS_WARNINGS.items() if name in unreported]:
            log.warning("%s.train changes weights %s", self._name, "; and ".join(bypasses))
        if COUNTED_TWICE in unreported:
            log.warning(
                "%s.train seems to count its steps twice: batches from client.loader() and"
                " client.batches() need no client.count_steps(n)",
                self._name,
            )


def _list_unused_settings(sim: MethodSimulation, diagnostics: Collection[str]) -> list[str]:
    """Return error messages for the run settings that had no effect on a `fedlocal.Method`.

    The optimizer settings, the learning rate schedule and the aggregation weights are checked.
    `diagnostics` names what the method's hooks did in one round, such as reading `client.lr`.
    """
    protocol = sim.protocol
    faults = list[str]()
    unused = [] if STEPPED_OPTIMIZER in diagnostics else [*protocol.list_step_settings()]
    has_used_lr = STEPPED_OPTIMIZER in diagnostics or READ_LR in diagnostics
    if protocol.rate is not None and not has_used_lr:
        unused.append(f"rate={protocol.rate}")
    if unused:
        alternative = ", or read client.lr" if unused[0].startswith("rate=") else ""
        faults.append(
            f"{', '.join(unused)} had no effect: take the steps of train with"
            f" optimizer = client.optimizer(){alternative}"
        )
    if protocol.weights != "examples" and AVERAGED_REPLIES not in diagnostics:
        faults.append(
            f"strategy.weights={protocol.weights} had no effect: call super().aggregate(), or give"
            " the class a field weights that its aggregate reads"
        )
    return faults


def _warn_of_shadowed_settings(sim: MethodSimulation, diagnostics: Collection[str]) -> None:
    """Warn if a method's own field, such as `momentum`, has the name of a run setting.

    The field's value does not reach `client.optimizer()` or the default `aggregate`, although the
    user may expect that. The warning is given only if `diagnostics`, the names of what the hooks
    did in a round, show that this optimizer or aggregation was used.
    """
    method = sim.method
    protocol = sim.protocol
    arguments = read_signature(type(method)).parameters
    remedies = _REMEDIES if STEPPED_OPTIMIZER in diagnostics else {}
    for name, remedy in remedies.items():
        # A constructor may keep its argument under another name.
        value = protocol.taken.get(name, getattr(method, name, name in arguments))
        if isinstance(value, int | float) and value and value != protocol.get_step_setting(name):
            sim.hooks.warn_once(
                name,
                f"{name} is a setting of this class, so the local steps of client.optimizer() and"
                f" of the default train do not get its value; if they should, {remedy}",
            )
    weights = protocol.taken.get("weights")
    if AVERAGED_REPLIES in diagnostics and weights in ("uniform", "batch_size"):
        sim.hooks.warn_once(
            "weights",
            "weights is a setting of this class, so the default aggregate does not get its value,"
            " and weights the clients by their examples",
        )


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
                lr = schedule.method_lr
                if not self._has_used_lr and isinstance(lr, Real):
                    rates = (one.get("initial_lr", one.get("lr")) for one in optimizer.param_groups)
                    self._has_used_lr = any(isinstance(one, Real) and one == lr for one in rates)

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
