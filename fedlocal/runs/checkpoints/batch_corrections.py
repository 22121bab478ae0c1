"""Warn at a resume if a version before 0.8 may have scored unequal batches wrongly."""

from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.objective.steps.target_weights import is_mean_over_tokens
from fedlocal.utils.formats import parse_release

_CORRECTED_IN = (0, 8)


def describe_batch_correction(sim: AnySimulation, version: str | None, done: int) -> list[str]:
    """Return the warnings for a run of which this version has computed `done` rounds."""
    if version is None or parse_release(version) >= _CORRECTED_IN or not 0 < done < sim.rounds:
        return []
    task = sim.data.task if isinstance(sim, MethodSimulation) else sim.objective.task
    loss = sim.loss if isinstance(sim, MethodSimulation) else sim.objective.loss
    # Only sequences of targets that are not known in advance can differ in shape.
    if task is None or task.has_labels or task.targets is None or task.targets.dim() < 2:
        return []
    if is_mean_over_tokens(loss, task.targets) and not sim.metrics.metrics:
        return []
    return [
        f"may report other scores after round {done}: before 0.8, custom metrics and losses"
        " depended on the evaluation batches if these had unequal shapes. If yours do, run it"
        " again in a new folder"
    ]
