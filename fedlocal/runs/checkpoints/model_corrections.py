"""Resume a run that a version before 0.7 may have computed wrongly: correct it, and warn."""

from torch import nn

from fedlocal._compat.later_fields import list_fields_ignored_in_0_6
from fedlocal.methods.module_structure import list_torch_hooks
from fedlocal.objective.network.writes import get_mutation_record
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.run_state import ServerState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.late_buffers import backfill_model_buffers
from fedlocal.utils.formats import parse_major_minor
from fedlocal.utils.user_code import get_top_level_package

CORRECTED_IN = (0, 7)
# The packages that define the layers of the built-in models.
_MODEL_PACKAGES = ("fedlocal", "timm", "torch", "torchvision", "transformers")


def migrate_progress(
    sim: Simulation, progress: Progress, saved_version: str | None
) -> tuple[Progress, list[str]]:
    """Upgrade progress saved before fedlocal 0.7 by adding the model buffers that it did not store.

    Args:
        sim: The run.
        progress: The progress from the run's checkpoint, or the initial progress of a new run.
        saved_version: Version that wrote the checkpoint or began the run's sweep, or None.

    Returns:
        The progress, which is unchanged for later versions, and a list that has one warning if the
        bug fixes of 0.7 may change the run's results.
    """
    if saved_version is None or parse_major_minor(saved_version) >= CORRECTED_IN:
        return progress, []
    state = progress.state
    keeps_fields = parse_major_minor(saved_version) == (0, 5) or "legacy fields" in state.extensions
    components = (sim.strategy, sim.objective.augment)
    may_change = not keeps_fields and bool(list_fields_ignored_in_0_6(components))
    if not sim.objective.task and isinstance(state.server, ServerState):
        may_change |= can_trigger_legacy_bugs(sim.objective.model)
        best = progress.best
        if best is not None:
            best = best._replace(state=backfill_model_buffers(sim, best.state))
        progress = progress._replace(state=backfill_model_buffers(sim, state), best=best)
    warnings = [format_0_7_fixes_warning(state.round_index)] if may_change else []
    return progress, warnings


def can_trigger_legacy_bugs(model: nn.Module) -> bool:
    """Return whether versions before 0.7 may have trained or scored a model wrongly.

    This concerns models with custom layers or hooks, with 16-bit parameters, or with state changes
    that those versions missed, such as a forward pass that writes to parameters.
    """
    writes = get_mutation_record(model)
    if writes.late_buffers or writes.parameters or writes.sequential_reason:
        return True
    has_16_bits = any(
        param.is_floating_point() and param.itemsize < 4 for param in model.parameters()
    )
    return has_16_bits or any(map(_has_custom_code, model.modules()))


def _has_custom_code(layer: nn.Module) -> bool:
    """Return whether a layer runs user code: a custom class, a replaced `forward` or a hook.

    Classes from the packages of the built-in models, such as torch and transformers, do not count.
    Neither do hooks and `forward` functions that fedlocal has added.
    """
    if get_top_level_package(type(layer).__module__) not in _MODEL_PACKAGES:
        return True
    added = list_torch_hooks(layer)
    if "forward" in vars(layer):
        added.append(layer.forward)
    return any(get_top_level_package(getattr(one, "__module__", "")) != "fedlocal" for one in added)


def format_0_7_fixes_warning(completed_rounds: int) -> str:
    """Return the warning that the bug fixes of version 0.7 may change an older run's results.

    The text names `completed_rounds` as the round after which they may change. If that is 0, it
    says that the run may differ from the earlier jobs of its sweep.
    """
    change = "may differ from earlier jobs"
    if completed_rounds:
        change = f"may change after round {completed_rounds}"
    return (
        f"{change}, because versions before 0.7 had faults with 16 bits, and with some custom"
        " models, methods, components and data loaders; the changelog lists them. Run again in a"
        " new folder to correct all rounds"
    )
