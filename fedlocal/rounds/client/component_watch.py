"""Detect components that keep state on `self`.

A traced step keeps the Python values of its first call, and `torch.vmap` calls a hook once for many
clients. Clients whose components change their own attributes therefore train as in `runtime=loop`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch, LocalParts, StepGradient
from fedlocal.slots import Component, Mixing, Strategy
from fedlocal.slots.capabilities import KeepsLocalModel
from fedlocal.slots.component import is_in_fedlocal_package, is_shipped_with_fedlocal, walk_fields
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.snapshot import Snapshot
from fedlocal.vectors.trees import tree_map

# Elements of an array that are copied for a trial, and for a check in every round.
_TRIAL_COPY_LIMIT = 1 << 27
_ROUND_COPY_LIMIT = 1 << 12
_CLIENT_SLOTS = ("inner", "correction", "uplink", "companion")
_CLIENT_HOOKS_OF_MIXING = ("begin", "transmitted_model", "end")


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

        Args:
            reports: Whether the changes are reported.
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
    """Return whether a strategy has components that must be monitored for attribute changes.

    These are all components whose classes are defined outside of `fedlocal`.
    """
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
    """Warn that a strategy component modifies its own attributes, and explain the consequences.

    Args:
        change_description: Start of the message, which names the component and the attribute.
        on_clients: Whether the component runs on the clients, which must then train one at a time.
    """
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
