"""Keep the behavior that a stored run began with, where a later version has corrected it.

These corrections have no setting, so `LEGACY_SETTINGS` cannot undo them. The first resume records
the affected ones in the run's state, because later checkpoints state the present version.
"""

from collections.abc import Callable, Container, Iterator
from copy import copy
from dataclasses import fields, replace
from types import MethodType
from typing import Any, NamedTuple

from torch import nn

from fedlocal._compat.later_fields import copy_with_legacy_field_handling
from fedlocal._compat.nested_parts import map_children, map_nested
from fedlocal._compat.recipes_v5 import ReplacesDefault
from fedlocal.objective.network.evaluation_state import CopyingObjective
from fedlocal.rounds.messages.traffic import LEGACY_COUNT, is_legacy_byte_count_different
from fedlocal.rounds.privacy.resume_checks import runs_on_flower_nodes
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation, init_run_state
from fedlocal.slots import Compressor, Timing
from fedlocal.slots.component import Component
from fedlocal.slots.correction import Chain, NoCorrection
from fedlocal.slots.custom import find_custom_components
from fedlocal.slots.mixing.base import Mixing
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.formats import parse_major_minor
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_CORRECTED_IN = (0, 6)
_BUG_TEMPLATE = "a fault of versions before 0.6: {}; run again in a new folder to correct it"


def _restore_legacy_chain_filtering(component: Any) -> Any:
    """Return a `Chain` of gradient corrections without its members that subclass `NoCorrection`.

    Versions before 0.6 dropped these members by mistake, and a resumed run of such a version keeps
    that behavior. Other components are returned unchanged.
    """
    if not isinstance(component, Chain):
        return component
    kept = [member for member in component.parts if not isinstance(member, NoCorrection)]
    return component if len(kept) == len(component.parts) else Chain(*kept)


def _restore_legacy_decoding(owner: Any) -> Any:
    """Return a strategy or aggregation rule whose compressors decode as they did before 0.6.

    The server then used an inherited `decode_rows` even if a compressor's subclass overrode
    `decode`. Only compressors that `owner` holds directly are changed. An `owner` of any other type
    is returned unchanged.
    """
    # A compressor that wraps another one has always called its `decode`.
    if not isinstance(owner, Strategy | Mixing):
        return owner
    return map_children(_restore_legacy_decode_rows, owner)


def _restore_legacy_decode_rows(component: Any) -> Any:
    """Return a compressor that uses its base class's `decode_rows`, as it did before 0.6.

    Since 0.6, `Compressor.__init_subclass__` makes this batched decoding follow a subclass's own
    `decode`. That is undone on a copy, so that an old run resumes with the same results. Unaffected
    components are returned unchanged.
    """
    if not isinstance(component, Compressor) or "decode_rows" in vars(component):
        return component
    default = Compressor.decode_rows
    methods = (vars(base).get("decode_rows", default) for base in type(component).__mro__)
    inherited = next((method for method in methods if method is not default), default)
    if inherited is type(component).decode_rows:
        return component
    legacy = copy(component)
    vars(legacy)["decode_rows"] = MethodType(inherited, legacy)
    return legacy


def _restore_legacy_default(component: Any) -> Any:
    """Replace a strategy component by the one that was the default before version 0.6.

    This applies only to a component that implements `ReplacesDefault`; any other is returned
    unchanged. An old run thus resumes with the component that it began with.
    """
    return component.restore_former() if isinstance(component, ReplacesDefault) else component


class _LegacyBehavior(NamedTuple):
    """A bug of strategy components that version 0.6 fixed, and how to restore it for older runs.

    A run that began with this behavior keeps it when it resumes, so that its rounds stay
    consistent.

    Attributes:
        since: First release with the behavior, as (major, minor).
        restore: Returns a component with the behavior, or the same object if it is not affected.
        description: The behavior, for a warning.
    """

    since: tuple[int, int]
    restore: Callable[[Any], Any]
    description: str


# Checkpoints store these keys in `RunState.extensions`.
_BEHAVIORS = {
    "legacy chain": _LegacyBehavior(
        (0, 1), _restore_legacy_chain_filtering, "a Chain leaves out subclasses of NoCorrection"
    ),
    "legacy decode": _LegacyBehavior(
        (0, 1), _restore_legacy_decoding, "the server skips the decode of a compressor's subclass"
    ),
    "legacy fields": _LegacyBehavior(
        (0, 5),
        copy_with_legacy_field_handling,
        "CropFlip or Epochs takes a subclass's member as its own field",
    ),
    "legacy blend": _LegacyBehavior(
        (0, 1), _restore_legacy_default, "FedALA takes one step on its weights in a round"
    ),
}


def keep_legacy_behavior(
    sim: Simulation, state: RunState | None, version: str | None
) -> tuple[Simulation, RunState, list[str]]:
    """Restore the bugs that fedlocal 0.6 fixed for an older run, so that it resumes consistently.

    The restored behaviors are recorded in the run's state, where later resumes find them.

    Args:
        sim: The run as it was built.
        state: State of its checkpoint; None for a run that starts.
        version: Version that wrote the checkpoint or began the run's sweep, or None.

    Returns:
        The simulation with the legacy behaviors, the state that records them, and a warning for
        each behavior that is kept or cannot be kept.
    """
    if version is None or parse_major_minor(version) >= _CORRECTED_IN:
        state = state or init_run_state(sim)
        legacy_sim = restore_legacy_behavior(sim, state.extensions)
        return legacy_sim, state, _describe_kept_behaviors(state)
    affected_keys = [
        key
        for key, behavior in _BEHAVIORS.items()
        if parse_major_minor(version) >= behavior.since
        and _map_components(sim, behavior.restore) is not sim
    ]
    # Nodes build their components themselves, and never see the checkpoint.
    kept_keys = [] if runs_on_flower_nodes(sim) else affected_keys
    legacy_sim = restore_legacy_behavior(sim, kept_keys)
    lost_behaviors = [_BEHAVIORS[key].description for key in affected_keys if key not in kept_keys]
    lost_behaviors += _describe_unrestorable_bugs(
        legacy_sim, is_in_batched_sweep=hasattr(sim.runtime, "alone")
    )
    change = f"changes after round {state.round_index}" if state else "differs from earlier jobs"
    state = state or init_run_state(legacy_sim)
    if is_legacy_byte_count_different(legacy_sim):
        kept_keys.append(LEGACY_COUNT)
    if kept_keys:
        state = state._replace(extensions=dict(state.extensions) | dict.fromkeys(kept_keys, ()))
    changes = [
        f"{change}, because it cannot keep {_BUG_TEMPLATE.format(fault)}"
        for fault in lost_behaviors
    ]
    return legacy_sim, state, [*_describe_kept_behaviors(state), *changes]


def _describe_kept_behaviors(state: RunState) -> list[str]:
    """Return a warning for each bug of versions before 0.6 that a resumed run deliberately keeps.

    `state.extensions` records which bugs these are.
    """
    faults = {key: behavior.description for key, behavior in _BEHAVIORS.items()}
    faults[LEGACY_COUNT] = "reports and broadcasts are not counted as messages of a server"
    return [
        f"keeps {_BUG_TEMPLATE.format(faults[key])}" for key in faults if key in state.extensions
    ]


def restore_legacy_behavior(sim: Simulation, behavior_names: Container[str]) -> Simulation:
    """Return the simulation with some behaviors of versions before 0.6 restored in its components.

    `behavior_names` names the behaviors, such as "legacy decode"; keys that are not in `_BEHAVIORS`
    are ignored. This lets an old run resume as it began.
    """
    for key, behavior in _BEHAVIORS.items():
        if key in behavior_names:
            sim = _map_components(sim, behavior.restore)
    return sim


def restore_legacy_clock(sim: Simulation, progress: Progress) -> Simulation:
    """Return the simulation with the simulated-time rules of the version that began the run.

    Before 0.4, steps on larger mini-batches took no longer, and any strategy could overlap its
    messages with its steps. A warning is logged if restoring these rules changes the simulation.
    """
    if progress.state.present_clock:
        return sim
    original = sim
    has_barrier = sim.strategy.timing is Timing.BARRIER
    if sim.clock.seconds_per_example is None and sim.timer is not sim.clock:
        sim = replace(sim, clock=replace(sim.clock, seconds_per_example=0.0))
    if has_barrier and progress.records and progress.records[-1].overlapped:
        sim = replace(sim, strategy=replace(sim.strategy, timing=Timing.OVERLAPPED))
    if sim is not original:
        log.warning(
            "the resumed run keeps the timing rules of the earlier version that started it: steps"
            " on larger mini-batches take no longer, and timing=overlapped hides the messages of"
            " any method"
        )
    return sim


def _map_components(sim: Simulation, function: Callable[[Any], Any]) -> Simulation:
    """Apply a function to each nested component of the strategy and the augmentation.

    Returns `sim` itself if no component changes.
    """
    strategy = map_nested(function, sim.strategy)
    augment = map_nested(function, sim.objective.augment)
    if strategy is sim.strategy and augment is sim.objective.augment:
        return sim
    # A stacked run would share the objective and the components of the other runs.
    runtime = getattr(sim.runtime, "alone", sim.runtime)
    objective = replace(sim.objective, augment=augment)
    return replace(sim, strategy=strategy, objective=objective, runtime=runtime)


def _describe_unrestorable_bugs(sim: Simulation, is_in_batched_sweep: bool) -> Iterator[str]:
    """Yield a phrase for each bug of versions before 0.6 that this run cannot keep when it resumes.

    These bugs depended on values that no checkpoint stores, such as a model's caches, so the
    results may change. `is_in_batched_sweep` says whether the run trains in one batch with other
    runs of a sweep.
    """
    if isinstance(sim.objective, CopyingObjective):
        yield "scores and the best round use values that the model cached in its first evaluation"
    custom = [
        part
        for _, component in sim.strategy.components()
        for part in find_custom_components(component)
    ]
    if not custom:
        return
    # The formats come from a trial of a client's round, which shows state on `self`.
    _ = sim.messages
    if sim.watch.reason:
        yield f"{sim.watch.reason}, which traced or batched steps do not follow"
    if is_in_batched_sweep and any(map(_has_module_or_extra_attribute, custom)):
        yield "stacked runs share a component even if its network or a plain attribute differs"


def _has_module_or_extra_attribute(component: Component) -> bool:
    """Return whether a component holds an `nn.Module`, or an attribute that is no dataclass field.

    Before 0.6, sweeps that trained several runs in one batch ignored such values when they compared
    components, and so could wrongly share one component between the runs.
    """
    names = {field.name for field in fields(component)}
    return any(
        name not in names or isinstance(value, nn.Module) for name, value in vars(component).items()
    )
