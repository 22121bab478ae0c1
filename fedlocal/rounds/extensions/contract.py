"""Validate the return values of a user's extension, to prevent silently wrong numbers."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from numbers import Integral
from typing import Any, NoReturn

import numpy as np

from fedlocal.rounds.extensions.base import (
    Arrival,
    Extension,
    Outcome,
    RoundHooks,
    list_overridden_hooks,
)
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import leaves

LEAVE_OUT_PATH = "fedlocal.leave_out"


def collect_round_hooks(sim: Simulation) -> RoundHooks:
    """Collect the methods of a run's extensions that each stage of a round must call.

    User-defined methods are wrapped, so that an invalid return value raises ValueError.
    """
    return RoundHooks._make(_collect_overrides(sim, point) for point in RoundHooks._fields)


def _collect_overrides(sim: Simulation, hook_name: str) -> tuple[Callable[..., Any], ...]:
    """Return the extensions' methods that override the hook `hook_name`, in calling order.

    User-defined methods are wrapped, so that an invalid return value raises ValueError.
    """
    hooks = []
    for extension in sim.extensions:
        if list_overridden_hooks(extension, hook_name):
            hook = getattr(extension, hook_name)
            is_built_in = hook.__module__.startswith("fedlocal.")
            hooks.append(
                hook if is_built_in else getattr(CheckedHook(extension, hook_name), hook_name)
            )
    return tuple(hooks)


@dataclass(frozen=True)
class CheckedHook:
    """Calls one hook of a user's extension, and raises ValueError for an invalid result.

    The public methods mirror the hooks of `Extension`. A hook receives copies of small arrays.

    Attributes:
        extension: The user's extension.
        point: Name of the hook.
    """

    extension: Extension
    point: str

    def available(self, sim: Simulation, state: RunState, clients: IntArray) -> IntArray:
        """Call the hook `available`, which must return a subset of the clients."""
        return np.sort(
            self._validate_client_ids(self._call_hook(sim, state, state, clients.copy()), clients)
        )

    def plan(self, sim: Simulation, state: RunState, plan: RoundPlan) -> RoundPlan:
        """Call the hook `plan`, which may only remove members and change their local steps."""
        copy = plan._replace(members=plan.members.copy(), steps=plan.steps.copy())
        result = self._check_unchanged_fields(
            self._call_hook(sim, state, state, copy), plan, "members", "steps"
        )
        members = self._validate_client_ids(result.members, plan.members)
        steps = np.asarray(result.steps)
        if steps.shape != members.shape:
            self._raise_hook_error(f"returned {steps.size} steps for {len(members)} members")
        if (steps != np.floor(steps)).any() or (steps <= sim.personal_steps).any():
            min_steps = sim.personal_steps + 1
            self._raise_hook_error(f"returned the steps {steps}, not whole numbers >= {min_steps}")
        order = np.argsort(members)
        return plan._replace(members=members[order], steps=steps[order].astype(np.int64))

    def train(self, sim: Simulation, state: RunState, plan: RoundPlan) -> RoundPlan:
        """Call the hook `train`, which may only remove members from the plan."""
        result = self.plan(sim, state, plan)
        if (result.steps != plan.steps_of(result.members)).any():
            self._raise_hook_error("changed the steps, which are counted already; do that in plan")
        return result

    def examples(self, sim: Simulation, plan: RoundPlan, drawn: list[IntArray]) -> list[IntArray]:
        """Call the hook `examples`, which must give each member only examples that it holds."""
        result = self._call_hook(sim, None, plan, [rows.copy() for rows in drawn])
        if not isinstance(result, Sequence) or [*map(np.shape, result)] != [*map(np.shape, drawn)]:
            self._raise_hook_error(
                "must return an array for each member, in the shape that it was given"
            )
        for client, rows, before in zip(plan.members, result, drawn, strict=True):
            if not np.isin(rows, np.append(sim.clients.examples(int(client)), before)).all():
                self._raise_hook_error(f"gave client {client} examples that it does not hold")
        return [np.asarray(rows, np.int64) for rows in result]

    def arrive(
        self, sim: Simulation, state: RunState, plan: RoundPlan, answers: Answers
    ) -> Arrival:
        """Call the hook `arrive`, which may only change the values of the uploads."""
        result = self._call_hook(sim, state, state, plan, answers)
        if not (type(result) is tuple and len(result) == 2):
            self._raise_hook_error("must return the state and the answers")
        new_state, new_answers = result
        uploads = self._check_unchanged_fields(new_answers, answers, "uploads").uploads
        new_shapes = [x.shape for x in leaves(uploads or ())]
        old_shapes = [x.shape for x in leaves(answers.uploads or ())]
        if new_shapes != old_shapes:
            self._raise_hook_error(
                f"changed the shape of the uploads; in accept use {LEAVE_OUT_PATH}"
            )
        return self._check_unchanged_fields(new_state, state), new_answers

    def accept(self, sim: Simulation, now: Outcome) -> Outcome:
        """Call the hook `accept`, which may remove updates but not modify them."""
        update_fields = "answers", "received", "left_out"
        result = self._call_outcome_hook(
            sim, now, outcome_fields=update_fields, state_fields=("clients",)
        )
        is_same = all(getattr(result, name) is getattr(now, name) for name in update_fields)
        uploads = None if result.received is None else result.received.uploads
        is_fewer = len(result.answers.members) < len(now.answers.members)
        lists_left_out = len(result.left_out) > len(now.left_out)
        if not (is_same or (is_fewer and lists_left_out and uploads is result.answers.uploads)):
            self._raise_hook_error(
                f"changed the updates; use {LEAVE_OUT_PATH}, or an aggregation rule (mixing) to"
                " weight them"
            )
        return result

    def finish(self, sim: Simulation, now: Outcome) -> Outcome:
        """Call the hook `finish`, which may store its state, add columns or end the run."""
        return self._call_outcome_hook(sim, now, outcome_fields=(), state_fields=("divergence",))

    def measure(self, sim: Simulation, now: Outcome, due: bool) -> Mapping[str, float | None]:
        """Call the hook `measure`, which must return numbers for declared columns."""
        result = self._call_hook(sim, now.after, now, due)
        if not isinstance(result, Mapping):
            self._raise_hook_error(f"returned {type(result).__name__}, not a dict of columns")
        return self._validate_columns(sim, result)

    def _call_hook(self, sim: Simulation, state: RunState | None, *arguments: Any) -> Any:
        """Call the extension, and check that it has not modified the server's model."""
        model = sim.start if state is None else state.server.anchor
        copy = model.clone()
        result = getattr(self.extension, self.point)(sim, *arguments)
        if not model.allclose(copy, rtol=0, atol=0, equal_nan=True):
            self._raise_hook_error("changed the server's model in place; work on a clone")
        if result is None:
            self._raise_hook_error("returned nothing")
        return result

    def _call_outcome_hook(
        self,
        sim: Simulation,
        outcome: Outcome,
        outcome_fields: Sequence[str],
        state_fields: Sequence[str],
    ) -> Outcome:
        """Call the hook, and check that it changes only the permitted outcome and state fields."""
        result = self._check_unchanged_fields(
            self._call_hook(sim, outcome.after, outcome),
            outcome,
            "after",
            "columns",
            *outcome_fields,
        )
        self._check_unchanged_fields(result.after, outcome.after, "extensions", *state_fields)
        new_columns = {
            name: x
            for name, x in result.columns.items()
            if x is not outcome.columns.get(name, result)
        }
        return result._replace(
            columns={**outcome.columns, **self._validate_columns(sim, new_columns)}
        )

    def _validate_columns(
        self, sim: Simulation, values: Mapping[str, Any]
    ) -> dict[str, float | None]:
        """Convert values to numbers; raise ValueError for undeclared or non-numeric columns."""
        declared = self.extension.columns(sim)
        numbers = dict[str, float | None]()
        for name, value in values.items():
            if name not in declared:
                self._raise_hook_error(
                    f"gave the column {name}, which its method columns does not name"
                )
            try:
                if value is None:
                    numbers[name] = None
                else:
                    numbers[name] = int(value) if isinstance(value, Integral) else float(value)
            except TypeError, ValueError, RuntimeError:
                self._raise_hook_error(
                    f"gave {type(value).__name__} for the column {name}, not a number"
                )
        return numbers

    def _check_unchanged_fields(self, result: Any, before: Any, *may_differ: str) -> Any:
        """Return `result`; raise ValueError if it differs from `before` outside `may_differ`."""
        if type(result) is not type(before):
            self._raise_hook_error(f"returned {type(result).__name__}, not {type(before).__name__}")
        for name, new, old in zip(before._fields, result, before, strict=True):
            if new is not old and name not in may_differ:
                allowed = ", ".join(may_differ) or "nothing"
                self._raise_hook_error(
                    f"changed {name} of the {type(before).__name__}; it may change only: {allowed}"
                )
        return result

    def _validate_client_ids(self, result: Any, allowed: IntArray) -> IntArray:
        """Return `result` as client ids; raise ValueError unless it is a subset of `allowed`."""
        ids = np.asarray([*result] if isinstance(result, set) else result)
        is_subset = ids.ndim == 1 and ids.dtype != bool and np.isin(ids, allowed).all()
        if not is_subset or len(np.unique(ids)) < len(ids):
            self._raise_hook_error(
                f"returned the clients {ids}, not a subset of {allowed} without repeats"
            )
        return ids.astype(np.int64)

    def _raise_hook_error(self, problem: str) -> NoReturn:
        """Raise ValueError that names the extension, its hook and the problem."""
        raise ValueError(f"{type(self.extension).__name__}.{self.point} {problem}")
