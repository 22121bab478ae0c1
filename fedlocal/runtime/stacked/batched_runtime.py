"""The runtime of a run whose clients train in one batch with those of other runs.

Each run proceeds until its clients train, and then all train at once. A run is plain code. It waits
in a greenlet, which is a call stack of its own within the thread: one runs at a time, in a fixed
order, and a signal or a setting of the thread reaches all of them.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextvars import Context, copy_context
from copy import copy
from dataclasses import dataclass, field, fields, is_dataclass
from functools import cached_property
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from greenlet import getcurrent, greenlet
from torch import Tensor, nn

from fedlocal.objective import Objective
from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.client.client import Client
from fedlocal.rounds.client.monitors import TraceStatus
from fedlocal.rounds.interfaces import CohortWork, Runner, RunSize
from fedlocal.rounds.run_state import Broadcast, ClientState, Upload
from fedlocal.runtime import Vmapped
from fedlocal.runtime.changed_values import read_scalar_module_attributes
from fedlocal.slots.component import Component, is_in_fedlocal_package
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_warning_log

# Names of fields from the strategy down to one of them.
FieldPath = tuple[str, ...]

# Slots of a client's round; the others belong to the server.
CLIENT_SLOTS = ("inner", "correction", "uplink", "mixing", "companion")


@dataclass(frozen=True, eq=False)
class BatchedRuntime:
    """Runtime for one run of a sweep, whose clients train in one vmap batch with other runs'.

    Attributes:
        alone: The runtime that is used when the run cannot be batched with other runs.
        objective: The run's model, loss and examples; runs of one batch must have the same data.
        group_key: Settings, by name, that must be equal for runs to share a batch.
        name: Name of the run in messages.
    """

    alone: Vmapped
    objective: Objective
    group_key: Mapping[str, Hashable]
    name: str

    def runner(self, client: Client, ahead: RunSize, status: TraceStatus) -> BatchedRunner:
        """See `Runtime.runner`."""
        return BatchedRunner(self, client, ahead, status, self.alone.runner(client, ahead, status))


@dataclass(eq=False)
class BatchedRunner:
    """Trains a run's clients by submitting them to a batch shared with other runs of a sweep.

    Attributes:
        runtime: The runtime that created this runner.
        client: The client-side training logic.
        run_size: The run's approximate numbers of clients and steps, and its batch size.
        status: Whether the run's steps may be traced.
        fallback: The runner that is used when the run is not batched with other runs.
        was_stacked: Whether the run has shared a batch with other runs.
        unstacked_reasons: Reasons why the run could not share a batch.
    """

    runtime: BatchedRuntime
    client: Client
    run_size: RunSize
    status: TraceStatus
    fallback: Runner
    was_stacked: bool = False
    unstacked_reasons: list[str] = field(default_factory=list[str])

    def __post_init__(self) -> None:
        # A batch trains outside of the contexts of its runs.
        self.warning_log = get_warning_log()

    @property
    def about(self) -> str:
        """See `Runner.about`."""
        notes = ["stacked with other jobs"] if self.was_stacked else []
        notes += [f"not stacked: {reason}" for reason in self.unstacked_reasons]
        return "; ".join(filter(None, [*notes, self.fallback.about]))

    @cached_property
    def fields(self) -> VaryingAndFixedSettings:
        """The strategy's client fields, split into varying and fixed ones."""
        return split_varying_and_fixed_settings(self.client.strategy)

    @cached_property
    def group_key(self) -> dict[str, Hashable]:
        """The settings and fields, by name, that must be equal for runs to share a batch."""
        fixed = {".".join(path): value for path, value in self.fields.fixed.items()}
        return {**self.runtime.group_key, **fixed}

    def stop_tracing(self, reason: str) -> None:
        """See `Runner.stop_tracing`."""
        self.fallback.stop_tracing(reason)

    def run(
        self, states: ClientState, broadcast: Broadcast, plan: CohortWork
    ) -> tuple[ClientState, Upload]:
        """See `Runner.run`. In a stack this waits until the clients of all runs can train."""
        if self.client.has_mutable_component:
            # A batch calls the components of only one of its runs.
            return self.fallback.run(states, broadcast, plan)
        stacked_result = submit_and_wait(CohortTrainingRequest(self, states, broadcast, plan))
        return stacked_result or self.fallback.run(states, broadcast, plan)

    def gradients(
        self, models: Tensor, parts: LocalParts, examples: list[IntArray], keys: IntArray
    ) -> Tensor:
        """See `Runner.gradients`."""
        return self.fallback.gradients(models, parts, examples, keys)


class CohortTrainingRequest(NamedTuple):
    """A run's request to `SweepBatcher` to train the S clients of its current round.

    Every tensor in `states` and `broadcast` is [S, ...].
    """

    runner: BatchedRunner
    states: ClientState
    broadcast: Broadcast
    work: CohortWork


def run_in_lockstep[T](
    runs: Sequence[Callable[[], T]],
    answer_requests: Callable[[list[Any]], list[Any]],
    before_turn: Callable[[], None] = lambda: None,
) -> list[T]:
    """Run functions as coroutines whose requests are served together, and return their results.

    Each function runs until it calls `submit_and_wait` or returns. All pending requests are then
    answered in one call, and the functions continue. This lets a sweep batch its runs' training.

    `answer_requests` maps the pending requests to their answers; an exception among them is raised
    in the waiting function. `before_turn` is called in a function's context before it continues.

    Raises:
        BaseException: Any exception of a function; the other functions are then aborted.
    """
    # The first switch passes a value too, which a run ignores.
    stacks = [greenlet(lambda start, run=run: run()) for run in runs]
    for stack in stacks:
        stack.gr_context = copy_context()
    results: dict[int, T] = {}
    answers: dict[int, Any] = dict.fromkeys(range(len(runs)))
    try:
        while answers:
            requests: dict[int, Any] = {}
            for index, response in answers.items():
                cast("Context", stacks[index].gr_context).run(before_turn)
                outcome = stacks[index].switch(response)
                if stacks[index].dead:
                    results[index] = outcome
                else:
                    requests[index] = outcome
            answers = dict(zip(requests, answer_requests([*requests.values()]), strict=True))
    finally:
        for stack in stacks:
            if not stack.dead:
                stack.throw()
    return [results[index] for index in range(len(runs))]


def submit_and_wait(request: Any) -> Any:
    """Pass a request to `run_in_lockstep`, suspend the caller, and return the answer.

    An answer that is an exception is raised. Outside `run_in_lockstep`, None is returned at once.
    """
    scheduler = getcurrent().parent
    answer = None if scheduler is None else scheduler.switch(request)
    if isinstance(answer, Exception):
        raise answer
    return answer


class VaryingAndFixedSettings(NamedTuple):
    """A strategy's client-side settings, split by whether runs that train together may differ.

    A sweep can train the clients of several runs in one vmap batch. The keys are attribute paths in
    the strategy, such as ("inner", "lr").

    Attributes:
        varying: Hyperparameters that may differ between the runs of a batch.
        fixed: Fingerprints of the values that must be equal in all runs of a batch.
    """

    varying: dict[FieldPath, float]
    fixed: dict[FieldPath, Hashable]


def split_varying_and_fixed_settings(strategy: Strategy) -> VaryingAndFixedSettings:
    """Split a strategy's client-side settings into varying hyperparameters and fixed values.

    Runs of a sweep can train their clients in one vmap batch only if their fixed values are equal.

    >>> from strategies import fedprox
    >>> split_varying_and_fixed_settings(fedprox(lr=0.1, mu=0.5)).varying
    {('inner', 'lr'): 0.1, ('correction', 'mu'): 0.5}
    """
    client_fields = VaryingAndFixedSettings({}, {})
    for slot in CLIENT_SLOTS:
        for path, value, may_vary in _iter_nested_fields(getattr(strategy, slot), (slot,)):
            if may_vary and isinstance(value, int | float):
                client_fields.varying[path] = float(value)
            else:
                client_fields.fixed[path] = _fingerprint_value(value)
    return client_fields


def replace_hyperparameters(
    strategy: Strategy, paths: Sequence[FieldPath], values: Sequence[Tensor]
) -> Strategy:
    """Return a copy of a strategy in which the attribute at `paths[i]` is the tensor `values[i]`.

    This lets vmap vary hyperparameters. The components' checks expect numbers, and are bypassed.
    """
    for path, value in zip(paths, values, strict=True):
        strategy = _replace_nested_field(strategy, path, value)
    return strategy


def _iter_nested_fields(owner: Any, path: FieldPath) -> Iterator[tuple[FieldPath, Any, bool]]:
    """Yield (attribute path, value, may_vary) for each field of a dataclass, recursively.

    Each dataclass first yields its own type; `path` is the path of `owner`. `may_vary` is True for
    a component's `batched_fields`, which may differ between runs that train in one batch.
    """
    yield path, type(owner), False
    if owner is None:
        return
    varying_names = owner.batched_fields if isinstance(owner, Component) else ()
    names = [field.name for field in fields(owner)]
    if not is_in_fedlocal_package(type(owner)):
        # A custom `__init__` may set further attributes.
        others = [name for name in getattr(owner, "__dict__", ()) if name not in names]
        names += [
            n for n in others if not isinstance(getattr(type(owner), n, None), cached_property)
        ]
    for name in names:
        value = getattr(owner, name)
        field_path = (*path, name)
        if is_dataclass(value) and not isinstance(value, type):
            yield from _iter_nested_fields(value, field_path)
        else:
            yield field_path, value, name in varying_names


def _fingerprint_value(value: Any) -> Hashable:
    """Return a hashable key for comparing values, with the full contents of arrays and modules.

    A repr alone would omit weights, digits and array entries.
    """
    if isinstance(value, Tensor):
        raw = value.detach().cpu().contiguous().flatten().view(torch.uint8)
        return str(value.dtype), tuple(value.shape), raw.numpy().tobytes()
    if isinstance(value, np.ndarray):
        return str(value.dtype), value.shape, value.tobytes()
    if isinstance(value, nn.Module):
        return (
            repr(value),
            _fingerprint_value(read_scalar_module_attributes(value)),
            _fingerprint_value(value.state_dict()),
        )
    if isinstance(value, list | tuple | dict):
        items = value.items() if isinstance(value, dict) else value
        return type(value), tuple(map(_fingerprint_value, items))
    return type(value), repr(value)


def _replace_nested_field(owner: Any, path: FieldPath, value: Tensor) -> Any:
    """Return a copy of a dataclass with the nested field at `path` replaced."""
    name, *deeper = path
    changed = copy(owner)
    new = _replace_nested_field(getattr(owner, name), tuple(deeper), value) if deeper else value
    # The instance is frozen, and its checks expect numbers.
    object.__setattr__(changed, name, new)
    return changed
