"""Keep the behavior that a stored run began with, where version 0.6 has corrected it.

These corrections have no setting, so `FORMER_SETTINGS` cannot undo them. The first resume records
the affected ones in the run's state, because later checkpoints state the present version.
"""

import logging
from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import replace
from types import MethodType
from typing import Any, NamedTuple

from fedlocal._compat.later_fields import share_later_fields
from fedlocal.objective.network.evaluation_state import CopyingObjective
from fedlocal.rounds.messages.traffic import LEGACY_COUNT, differs_from_legacy_count
from fedlocal.rounds.privacy.checks import is_on_nodes
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import Checkpoint
from fedlocal.slots import Compressor
from fedlocal.slots.correction import Chain, NoCorrection
from fedlocal.slots.custom import find_custom, map_fields
from fedlocal.utils.formats import parse_release

log = logging.getLogger(__name__)

_CORRECTED_IN = (0, 6)


def _drop_no_corrections(part: Any) -> Any:
    if not isinstance(part, Chain):
        return part
    kept = [member for member in part.parts if not isinstance(member, NoCorrection)]
    return part if len(kept) == len(part.parts) else Chain(*kept)


def _inherit_decode_rows(part: Any) -> Any:
    """Undo `Compressor.__init_subclass__` for one compressor."""
    if not isinstance(part, Compressor) or "decode_rows" in vars(part):
        return part
    default = Compressor.decode_rows
    methods = (vars(base).get("decode_rows", default) for base in type(part).__mro__)
    inherited = next((method for method in methods if method is not default), default)
    if inherited is type(part).decode_rows:
        return part
    legacy = copy(part)
    vars(legacy)["decode_rows"] = MethodType(inherited, legacy)
    return legacy


class _Behavior(NamedTuple):
    """A legacy behavior of components.

    since: First release with the behavior. restore: Returns a component with the behavior, or the
    same object if the behavior does not affect it. description: The behavior, for a warning.
    """

    since: tuple[int, int]
    restore: Callable[[Any], Any]
    description: str


# Checkpoints store these keys in `RunState.extensions`.
_BEHAVIORS = {
    "legacy chain": _Behavior(
        (0, 1), _drop_no_corrections, "a Chain leaves out subclasses of NoCorrection"
    ),
    "legacy decode": _Behavior(
        (0, 1), _inherit_decode_rows, "the server skips the decode of a compressor's subclass"
    ),
    "legacy fields": _Behavior(
        (0, 5), share_later_fields, "CropFlip or Epochs takes a subclass's member as its own field"
    ),
}


def record_legacy_behavior(sim: Simulation, saved: Checkpoint) -> Checkpoint:
    """Return the checkpoint with the legacy behaviors that affect its run, and warn of each."""
    release = parse_release(saved.identity.version)
    if release >= _CORRECTED_IN:
        return saved
    kept = {
        key: behavior.description
        for key, behavior in _BEHAVIORS.items()
        if release >= behavior.since and _map_components(sim, behavior.restore) is not sim
    }
    lost = [*_find_unrepeatable_behavior(sim)]
    if is_on_nodes(sim):
        # Nodes build their components themselves, and never see the checkpoint.
        lost += kept.values()
        kept = {}
    state = saved.progress.state
    if differs_from_legacy_count(sim, state):
        kept[LEGACY_COUNT] = "reports and broadcasts are not counted as messages of a server"
    version = saved.identity.version
    for description in kept.values():
        log.warning(
            "the resumed run keeps a fault of fedlocal %s: %s; start a new run for correct results",
            version,
            description,
        )
    for description in lost:
        log.warning(
            "the run changes after round %d, because it cannot keep a fault of fedlocal %s: %s;"
            " start a new run for consistent results",
            state.round_index,
            version,
            description,
        )
    if kept:
        state = state._replace(extensions=dict(state.extensions) | dict.fromkeys(kept, ()))
    return saved._replace(progress=saved.progress._replace(state=state))


def restore_legacy_behavior(sim: Simulation, state: RunState) -> Simulation:
    """Return the run with the legacy behaviors of components that its state records."""
    for key, behavior in _BEHAVIORS.items():
        if key in state.extensions:
            sim = _map_components(sim, behavior.restore)
    return sim


def _map_components(sim: Simulation, function: Callable[[Any], Any]) -> Simulation:
    strategy = map_fields(function, sim.strategy)
    augment = map_fields(function, sim.objective.augment)
    if strategy is sim.strategy and augment is sim.objective.augment:
        return sim
    # A stacked run would share the objective and the components of the other runs.
    runtime = getattr(sim.runtime, "alone", sim.runtime)
    objective = replace(sim.objective, augment=augment)
    return replace(sim, strategy=strategy, objective=objective, runtime=runtime)


def _find_unrepeatable_behavior(sim: Simulation) -> Iterator[str]:
    """Describe the legacy behaviors that depend on values which no checkpoint has stored."""
    if isinstance(sim.objective, CopyingObjective):
        yield "scores and the best round use values that the model cached in its first evaluation"
    if not any(find_custom(component) for _, component in sim.strategy.components()):
        return
    # The formats come from a trial of a client's round, which shows state on `self`.
    _ = sim.messages
    if sim.watch.reason:
        yield f"{sim.watch.reason}, which traced or batched steps do not follow"
    if hasattr(sim.runtime, "alone"):
        yield (
            "stacked runs share a custom component, which matters only if their components differ"
            " in a network or in an attribute that is not a dataclass field"
        )
