"""Warn at a resume if a version before 0.8 combined per-batch evaluation metrics differently."""

from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.objective.steps.target_weights import is_mean_over_tokens
from fedlocal.rounds.evaluations.batched_metrics import is_token_nll_loss
from fedlocal.utils.formats import parse_major_minor

_CORRECTED_IN = (0, 8)


def list_evaluation_fix_warnings(
    sim: AnySimulation, saved_version: str | None, completed_rounds: int
) -> list[str]:
    """Return warnings that a run saved before fedlocal 0.8 may score differently once resumed.

    Version 0.8 fixed how evaluations split data into batches and combine the results. There is one
    warning for each fix that may affect this run, and none if the run is finished.

    Args:
        sim: The run.
        saved_version: Version of fedlocal that wrote the checkpoint; None for a new run.
        completed_rounds: Number of rounds that the checkpoint has completed.
    """
    if (
        saved_version is None
        or parse_major_minor(saved_version) >= _CORRECTED_IN
        or not 0 < completed_rounds < sim.rounds
    ):
        return []
    task = sim.data.task if isinstance(sim, MethodSimulation) else sim.objective.task
    loss = sim.loss if isinstance(sim, MethodSimulation) else sim.objective.loss
    causes = []
    if not isinstance(sim, MethodSimulation) and task is None and sim.objective.random.in_eval:
        causes.append("evaluations drew their random numbers for a whole set, and not per batch")
    if task is not None and task.is_random and not task.is_rowwise:
        causes.append("evaluations cut a set although its random outputs depend on their batch")
    if task is not None and task.targets is not None and task.targets.dim() >= 2:
        is_plain = is_mean_over_tokens(loss, task.targets) and not sim.metrics.metrics
        # Only sequences of targets that are not known in advance can differ in shape.
        if not (task.has_labels or is_plain):
            causes.append(
                "custom metrics and losses depended on the evaluation batches if these had unequal"
                " shapes. If yours do, run it again in a new folder"
            )
        if _keeps_per_client_models(sim) and is_token_nll_loss(loss, task.targets):
            causes.append("the perplexity of several models was their mean, and not exp(mean loss)")
    return [
        f"may report other scores after round {completed_rounds}: before 0.8, {cause}"
        for cause in causes
    ]


def _keeps_per_client_models(sim: AnySimulation) -> bool:
    """Return whether clients keep a personal model, or personal parts of one, between rounds."""
    if isinstance(sim, MethodSimulation):
        return sim.keeps_models
    return sim.has_personal
