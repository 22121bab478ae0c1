"""Monitors that decide whether a run's local steps may be traced and batched.

`TraceStatus` schedules the checks of traces, and records why tracing has stopped. `MutationMonitor`
detects components that keep state on `self`. A traced step keeps the Python values of its first
call, and `torch.vmap` calls a hook once for many clients. Clients whose components change their own
attributes therefore train as in `runtime=loop`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedlocal.models.simple import FlatLinear
from fedlocal.objective import Objective
from fedlocal.objective.augment import NoAugment
from fedlocal.objective.gradients import Batch, LocalParts, StepGradient
from fedlocal.objective.network.model import has_only_builtin_layers
from fedlocal.objective.network.writes import select_third_party_callables
from fedlocal.rounds.run_state import RunState
from fedlocal.slots import Component, Mixing, Strategy
from fedlocal.slots.component import is_in_fedlocal_package, is_shipped_with_fedlocal, walk_fields
from fedlocal.slots.mixing.base import KeepsLocalModel
from fedlocal.utils.run_warnings import get_logger, warn
from fedlocal.utils.snapshot import Snapshot
from fedlocal.vectors.trees import tree_map

log = get_logger(__name__)

# Key of `TraceStatus.reason` in `RunState.extensions`.
_EAGER_REASON_KEY = "eager steps"
# Traces are checked in rounds 1, 2, 4, ..., then at this interval, and in the last round.
_CHECK_INTERVAL = 32
# Number of parameters from which a model `is_huge`.
_HUGE_MODEL_SIZE = 1 << 24
# Layers whose traced steps have the bits of their eager steps.
_DENSE_LAYERS = (nn.Sequential, nn.Flatten, nn.Linear, nn.ReLU, FlatLinear)

# Elements of an array that are copied for a trial, and for a check in every round.
_TRIAL_COPY_LIMIT = 1 << 27
_ROUND_COPY_LIMIT = 1 << 12
_CLIENT_SLOTS = ("inner", "correction", "uplink", "companion")
_CLIENT_HOOKS_OF_MIXING = ("begin", "transmitted_model", "end")


class TraceStatus:
    """Tracks whether a run may execute its local steps as traced graphs instead of eagerly.

    A trace is faster, but can miss changes in Python code, so in some rounds it is checked against
    an eager step. All runners of a run share one status.

    Attributes:
        layout: Names of the tensors in the run's flat vectors.
        is_huge: Whether the model is so large that a check must not add a copy of it to the peak
            memory. Only steps are traced then, and the first step of a round is checked instead of
            the last.
        third_party_parts: The layers and losses that are from neither torch nor fedlocal.
        is_perceptron: Whether the model is linear or a ReLU MLP, and a step runs no user code.
            Traced and eager steps of such a model give bitwise equal results.
        round_number: Number of the current round, counted from 1.
        last_check_round: The latest round for which checks were scheduled. Each graph is checked at
            its first use in or after that round.
        is_last: Whether this is the run's last round.
        reason: Why the steps run eagerly for the rest of the run; "" while they may be traced.
        affected_rounds: The rounds that may have used a wrong trace, if this process has found one.
    """

    def __init__(self, objective: Objective | None = None) -> None:
        self.layout = objective and objective.layout
        self.is_huge = objective is not None and objective.spec.size >= _HUGE_MODEL_SIZE
        parts = objective and (*objective.model.modules(), objective.in_context or objective.loss)
        self.third_party_parts = select_third_party_callables(parts or ())
        self.is_perceptron = (
            objective is not None
            and not self.third_party_parts
            and objective.augment == NoAugment()
            and has_only_builtin_layers(objective.model)
            and all(isinstance(layer, _DENSE_LAYERS) for layer in objective.model.modules())
        )
        self.reason = ""
        self.affected_rounds = range(0)
        self.begin_round(1, is_last=False)

    def begin_round(self, number: int, is_last: bool, reason: str = "") -> None:
        """Start round `number`; `reason` is why an earlier round stopped tracing, if one did."""
        self.round_number = number
        self.is_last = is_last
        self.reason = self.reason or reason
        self.last_check_round = number if is_last else find_last_trace_check_round(number)

    def stop(self, reason: str, affected: range = range(0)) -> None:
        """Stop tracing and warn; `affected` are the rounds that may have used a wrong trace.

        A later reason replaces an earlier one only if it affects more rounds.
        """
        if reason and (not self.reason or len(affected) > len(self.affected_rounds)):
            self.reason = reason
            self.affected_rounds = affected
            effect = "and earlier results may be wrong" if affected else "which is slower"
            log.warning("local steps run without tracing, %s, because %s", effect, reason)

    def store_reason(self, state: RunState) -> RunState:
        """Store in the state why tracing stopped, so that a resumed run takes eager steps too."""
        if not self.reason:
            return state
        return state._replace(extensions={**dict(state.extensions), _EAGER_REASON_KEY: self.reason})


def get_eager_fallback_reason(state: RunState) -> str:
    """Return why a run fell back from traced graphs to eager local steps; "" if it has not."""
    return dict(state.extensions).get(_EAGER_REASON_KEY, "")


def find_last_trace_check_round(round_number: int) -> int:
    """Return the latest round, up to `round_number`, that compares traced and eager steps.

    These checks are scheduled in rounds 1, 2, 4, ..., 32, and then in every 32nd round.

    >>> [find_last_trace_check_round(number) for number in (1, 3, 16, 31, 100)]
    [1, 2, 16, 16, 96]
    """
    last_multiple = round_number - round_number % _CHECK_INTERVAL
    last_power_of_two = 1 << (max(round_number, 1).bit_length() - 1)
    return last_multiple or last_power_of_two


def describe_faulty_trace_rounds(rounds: range) -> str:
    """Return the end of a warning, naming the rounds that a faulty traced graph may have computed.

    The text advises repeating the run without tracing. It is "" if `rounds` is empty.
    """
    if not rounds:
        return ""
    named = f"rounds {rounds[0]} to {rounds[-1]}" if len(rounds) > 1 else f"round {rounds[0]}"
    return f"; {named} may be affected, so repeat the run with runtime.program=direct"


class _MonitoredComponent(NamedTuple):
    """A user-defined object in a strategy, which is monitored for changes of its attributes.

    Attributes:
        slot: Name of the strategy's field that contains the object, such as "uplink".
        value: The object.
        on_clients: Whether the object is called on the clients, and not only on the server.
    """

    slot: str
    value: Any
    on_clients: bool

    def take_snapshot(self, largest: int, is_deep: bool = True) -> Snapshot:
        """Snapshot the object's attributes, copying arrays of up to `largest` elements."""
        custom_classes = [
            kind for kind in type(self.value).__mro__ if not is_shipped_with_fedlocal(kind)
        ]
        return Snapshot(self.value, largest, custom_classes, is_deep)


class MutationMonitor:
    """Detects user-defined strategy components that modify their own attributes during a run.

    Tracing and vmap would give wrong results for such a component. Each one causes a warning.

    Attributes:
        reason: Why clients must train eagerly and one at a time; "" if they need not.
    """

    def __init__(self, strategy: Strategy) -> None:
        self._components = _find_monitored_components(strategy)
        self._unreported = self._components
        self._rounds = 0
        self.reason = ""

    @contextmanager
    def observe(self) -> Iterator[None]:
        """Warn about components whose attributes change during the enclosed round."""
        self._rounds += 1
        before = self._take_round_snapshots()
        yield
        self._report_changes(before)

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Warn about changes in the block, and undo them if it must be repeated sequentially."""
        before = self._take_round_snapshots()
        yield
        self._report_changes(before)
        if self.reason:
            for _, snapshot in before:
                snapshot.restore()

    @contextmanager
    def trial(self, reports: bool = True) -> Iterator[None]:
        """Restore the components' attributes after the enclosed dry run.

        The changes are reported only if `reports` is true.
        """
        max_elements = _ROUND_COPY_LIMIT if self._rounds and not self.reason else _TRIAL_COPY_LIMIT
        snapshots = [(part, part.take_snapshot(max_elements)) for part in self._components]
        try:
            yield
            self._report_changes(snapshots if reports else [])
        finally:
            for _, snapshot in snapshots:
                snapshot.restore()

    def _take_round_snapshots(self) -> list[tuple[_MonitoredComponent, Snapshot]]:
        """Snapshot the components without a reported change; deeply in rounds 1, 2, 4, 8, ..."""
        # A deep record of a component that holds a network can take longer than a round.
        is_deep = self._rounds.bit_count() <= 1
        return [(part, part.take_snapshot(_ROUND_COPY_LIMIT, is_deep)) for part in self._unreported]

    def _report_changes(self, snapshots: list[tuple[_MonitoredComponent, Snapshot]]) -> None:
        """Warn once about each component that differs from its snapshot."""
        for component, snapshot in snapshots:
            others = [other for other in self._unreported if other is not component]
            if len(others) == len(self._unreported) or not (path := snapshot.find_change()):
                continue
            self._unreported = others
            change = f"{component.slot}={type(component.value).__name__} changes {path}"
            if component.on_clients:
                self.reason = self.reason or change
            _warn_of_mutation(change, component.on_clients)


def build_all_ones_gradient(x: Tensor, parts: LocalParts, batch: Batch) -> StepGradient:
    """Return a dummy gradient of ones, shaped like x and the personal parameters in `parts`.

    It replaces the real gradient in the dry run that detects components which modify their own
    attributes. With zeros, a component that sums gradients would appear unchanged. `batch` is
    ignored.
    """
    shared = torch.ones_like(x)
    personal = tree_map(torch.ones_like, parts.personal)
    return StepGradient(shared, personal, x.new_ones(()), parts.buffers)


def needs_mutation_monitor(strategy: Strategy) -> bool:
    """Return whether a strategy has components whose classes are defined outside of `fedlocal`."""
    return bool(_find_monitored_components(strategy))


def _find_monitored_components(strategy: Strategy) -> list[_MonitoredComponent]:
    """Find the user-defined objects in a strategy, to monitor them for attribute changes.

    An object is user-defined if its class is not in `fedlocal`. Objects that are nested in another
    user-defined object are not listed separately.
    """
    watched: list[_MonitoredComponent] = []
    for slot, component in strategy.components():
        on_clients = slot in _CLIENT_SLOTS or _has_client_hooks(component)
        nested = set[int]()
        for value in walk_fields(component):
            if id(value) not in nested and _is_custom_object(value):
                watched.append(_MonitoredComponent(slot, value, on_clients))
                nested |= set(map(id, walk_fields(value)))
    return watched


def _is_custom_object(value: Any) -> bool:
    """Return whether a value is an instance of a class that a user may have written."""
    kind = type(value)
    is_data = kind.__module__.partition(".")[0] in ("builtins", "numpy", "scipy", "torch")
    return not (is_data or is_in_fedlocal_package(kind) or isinstance(value, tuple | Enum | type))


def _has_client_hooks(component: Component) -> bool:
    """Return whether a component is an aggregation rule with hooks that run on the clients."""
    if not isinstance(component, Mixing):
        return False
    kind = type(component)
    overrides = (
        getattr(kind, name) is not getattr(Mixing, name) for name in _CLIENT_HOOKS_OF_MIXING
    )
    return isinstance(component, KeepsLocalModel) or any(overrides)


def _warn_of_mutation(change_description: str, on_clients: bool) -> None:
    """Warn that a strategy component modifies its own attributes, and explain the consequences."""
    effect = (
        "so clients train eagerly and one at a time, which is slower. All clients of a process"
        " share this value, and checkpoints do not store it"
        if on_clients
        else "but a hook may be called several times in a round, and checkpoints do not store this"
        " value"
    )
    warn(
        f"{change_description} during the run, {effect}; keep it in the state that the component's"
        " hooks receive and return",
        stacklevel=2,
    )
