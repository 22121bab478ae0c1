"""Detect Python values in user code that change during a run, by their effect on gradients.

A change invalidates traces and the permission to pad batches. User code can change values only in
`on_round`, so nothing is compared without it.
"""

from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.objective import Loss, Objective
from fedlocal.objective.checks.dry_run import (
    compute_gradient_check_batch_limit,
    make_equal_size_batch_slices,
    run_check_or_skip_on_oom,
)
from fedlocal.objective.checks.set_sample import select_first_examples
from fedlocal.objective.checks.tolerances import are_close
from fedlocal.objective.criteria import Criterion, place_loss
from fedlocal.objective.gradients import Batch
from fedlocal.objective.precision import use_full_precision
from fedlocal.rounds.interfaces import Runner
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import View
from fedlocal.utils.run_warnings import warn
from fedlocal.vectors.trees import leaves

# The probe's number of examples, the standard deviation of its perturbation, and its random seed.
PROBE_EXAMPLES = 8
PROBE_STD = 0.1
PROBE_SEED = 20_261_130
_CHECK_SUBJECT = "that on_round leaves the local step unchanged; local steps are not traced"


class StaleTraceDetector:
    """Detects when an `on_round` callback changes Python values that local training reads.

    A traced step would keep using the old values, such as a loss weight. The detector recomputes
    one gradient and step on fixed parameters and examples, and stops tracing if the result changes.
    """

    def __init__(self, sim: Simulation, model: nn.Module, loss: Loss) -> None:
        """Compute the reference gradient. `model` and `loss` are the user's, not copies."""
        self._sim = sim
        self._model = model
        self._loss = loss
        self._settings = read_scalar_module_attributes(model)
        self._has_stopped_tracing = False
        generator = torch.Generator().manual_seed(PROBE_SEED)
        self._perturbation = PROBE_STD * torch.randn(sim.start.shape, generator=generator).to(
            sim.start
        )
        rows = np.arange(min(len(sim.objective.x), PROBE_EXAMPLES))
        if sim.objective.task is not None:
            rows = select_first_examples(sim.clients, 0, min(PROBE_EXAMPLES, sim.widths[0]))
        self._batch = Batch(
            torch.tensor(rows, device=sim.start.device),
            key=torch.tensor(PROBE_SEED, device=sim.start.device)
            if any(sim.objective.random)
            else (),
        )
        batch = int(sim.widths.max())
        self._batch_size = min(len(rows), compute_gradient_check_batch_limit(batch))
        self._reference = run_check_or_skip_on_oom(
            _CHECK_SUBJECT, self._compute_reference, self._batch_size, min(2, batch), []
        )

    def _compute_reference(self, size: int) -> list[Tensor]:
        """Compute the reference gradient and step; later probes reuse this batch size."""
        self._batch_size = size
        return self._probe_objective(self._get_current_objective())

    def check(self, runner: Runner) -> None:
        """Recompute the probe, and stop tracing and padding in the runner if its result changed.

        A changed setting of the model warns, since the run trains a copy.

        Raises:
            RuntimeError: The loss is a module and has changed; the run computes with a copy of it.
        """
        self._warn_if_settings_changed()
        # If each step calls the user's objects, it sees any change to them.
        is_eager = self._sim.objective.task is not None or getattr(runner, "calls_user_code", False)
        if self._has_stopped_tracing or (is_eager and not isinstance(self._loss, nn.Module)):
            return
        reason = "there is not enough memory to detect changes between rounds"
        if self._reference:
            reason = run_check_or_skip_on_oom(
                _CHECK_SUBJECT, lambda _: self._describe_change(), fallback=reason
            )
        if reason:
            self._has_stopped_tracing = True
            runner.stop_tracing(reason)

    def _describe_change(self) -> str:
        """Return why the step differs from the reference; "" if it does not."""
        current = self._probe_objective(self._get_current_objective())
        if all(map(are_close, current, self._reference, strict=False)):
            return ""
        if (
            isinstance(self._loss, nn.Module)
            and self._can_reproduce(replace(self._sim.objective, precision="full"), self._reference)
            # A change repeats, unlike the rounding of sums in varying order.
            and self._can_reproduce(self._get_current_objective(), current)
        ):
            raise RuntimeError(
                "the loss has changed during the run, but the run uses a copy of the loss module;"
                " to change a loss between rounds, pass a function or an object that is not a"
                " module"
            )
        return "a Python value that the local step reads changed between rounds"

    def _warn_if_settings_changed(self) -> None:
        """Warn if a number or string attribute of the user's model changed since the last call."""
        before = self._settings
        self._settings = read_scalar_module_attributes(self._model)
        changed = sorted(name for name, _ in before.items() - self._settings.items())
        if changed:
            warn(
                f"{changed[0]} of the model has changed during the run, but the run trains a copy"
                " that does not see the change; let forward read a value stored outside the model,"
                " such as a global variable",
                stacklevel=4,
            )

    def _get_current_objective(self) -> Objective:
        """Return the objective with the current state of the user's loss."""
        # A run copies the loss only if it is a module.
        return (
            self._build_objective() if isinstance(self._loss, nn.Module) else self._cached_objective
        )

    @cached_property
    def _cached_objective(self) -> Objective:
        """The cached objective for a loss that is not a module, and so is not copied."""
        return self._build_objective()

    def _build_objective(self) -> Objective:
        """Build a full-precision objective from the user's loss, as a new run would."""
        objective = replace(self._sim.objective, precision="full")
        loss = place_loss(self._loss, self._sim.start)
        if isinstance(loss, Criterion) and objective.task is not None:
            loss.fit(objective.task.output, objective.task.targets)
        elif isinstance(loss, Criterion):
            x = objective.x[:PROBE_EXAMPLES]
            y = objective.y
            if objective.trimming is not None:
                # Such a loss has no class weights, which would need all targets.
                x, y = objective.examples(self._batch)
            with torch.no_grad():
                loss.fit(
                    objective.output(
                        self._sim.start, self._sim.initial_parts, x[: self._batch_size]
                    ),
                    y,
                )
        return objective.with_loss(loss)

    def _can_reproduce(self, objective: Objective, expected: list[Tensor]) -> bool:
        """Return whether probing this objective gives the expected tensors."""
        return all(map(are_close, self._probe_objective(objective), expected, strict=False))

    @use_full_precision()
    @torch.no_grad()
    def _probe_objective(self, objective: Objective) -> list[Tensor]:
        """Return the gradient and local step at the fixed point, summed over the probe batches."""
        rows = self._batch.indices
        first, *others = make_equal_size_batch_slices(len(rows), self._batch_size)
        sums = self._probe_batch(objective, rows[first])
        for part in others:
            pairs = zip(sums, self._probe_batch(objective, rows[part]), strict=True)
            # A batch whose targets are all ignored must not hide the others.
            sums = [total.nan_to_num() + term.nan_to_num() for total, term in pairs]
        return sums

    def _probe_batch(self, objective: Objective, rows: Tensor) -> list[Tensor]:
        """Return the tensors of the gradient and of one local step on the examples at `rows`."""
        sim = self._sim
        point = self._sim.start + self._perturbation
        loss_context = objective.known_in_trials(
            sim.start, sim.start - self._perturbation, sim.initial_parts
        )
        batch = self._batch._replace(indices=rows, known=loss_context)
        gradient = objective.gradient(point, sim.initial_parts, batch)
        with sim.watch.trial(reports=False):
            # The first local step of a client's first round, taken at `point`.
            start = sim.start
            correction = sim.strategy.correction
            inner = sim.strategy.inner
            control = correction.control(start)
            state = correction.begin(correction.init(start), start, control, gradient.shared)
            view = View(
                start, control, lambda at: objective.gradient(at, sim.initial_parts, batch).shared
            )
            direction = correction.correct(gradient.shared, point, state, view)
            if isinstance(direction, tuple):
                direction, _ = direction
            optimizer_state = inner.begin(inner.init(start), inner.control(start))
            step = inner.step(point, direction, optimizer_state, start.new_tensor(PROBE_STD))
        return [*leaves((tuple(gradient), step))]


def read_scalar_module_attributes(model: nn.Module) -> dict[str, Any]:
    """Return the number and string attributes of all modules of a model, by dotted name.

    >>> read_scalar_module_attributes(nn.Sequential(nn.Dropout(0.1)))
    {'0.p': 0.1, '0.inplace': False}
    """
    return {
        f"{prefix}.{name}".removeprefix("."): value
        for prefix, module in model.named_modules()
        for name, value in vars(module).items()
        if name != "training" and isinstance(value, int | float | str)
    }
