"""Decide whether a stored run has followed a rule of `migrations.rules`, and so cannot continue."""

from collections.abc import Callable, Collection
from dataclasses import replace
from math import isclose, isfinite, isnan

import numpy as np

from fedlocal.data.clients.batch_cap import has_capped_batches
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.migrations.rules import RULES
from fedlocal.objective.network.writes import get_mutation_record
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.privacy.resume_checks import runs_on_flower_nodes
from fedlocal.rounds.progress import Progress
from fedlocal.runs.checkpoints.checkpoint import Checkpoint
from fedlocal.runs.method_trainer import create_trainer
from fedlocal.runtime.distributed import has_multiple_ranks
from fedlocal.slots.correction.damping import find_damped_form
from fedlocal.slots.correction.mean_drift import tracks_mean_drift
from fedlocal.slots.sampling import Importance
from fedlocal.utils.run_warnings import suppress_warnings

# The second round is the first that reads the states which a round leaves.
_MIN_REPLAYED_ROUNDS = 2
# Allows for the rounding of float32 on another processor.
_REPLAY_TOLERANCE = 1e-4
_TRAINING_COLUMNS = ("local_loss", "local_steps", "uplink_bytes", "downlink_bytes", "sim_seconds")
_SCORE_PREFIXES = ("train_", "test_", "validation_", "client_", "personal_")


def find_superseded_rule(
    sim: AnySimulation, saved: Checkpoint | None, suspects: Collection[str]
) -> str:
    """Return how the stored rounds of a run differ from today's; "" if they do not.

    Args:
        sim: The run as it is built today. The caller has compared the digest of its data.
        saved: Its checkpoint; None if a private run has computed rounds and saved none.
        suspects: Names of the rules that the run may have followed, by its stored files.
    """
    can_replay = saved is not None and _can_replay(sim)
    has_evidence = {
        "data": can_replay or (saved is not None and saved.identity.data != ""),
        "replay": can_replay,
    }
    for name in suspects:
        rule = RULES[name]
        if rule.evidence == "run":
            if _MEETS_RULE[name](sim, saved and saved.progress):
                return rule.cause
        elif not has_evidence[rule.evidence]:
            return f"{rule.cause}, and this run cannot be shown to be unaffected"
    if saved is None or not can_replay:
        return ""
    # The settings cannot show all that a replay does, such as the layers of a model.
    is_replay_due = any(RULES[name].evidence == "replay" for name in saved.superseded_rules)
    return _replay_first_rounds(sim, saved.progress.history) if is_replay_due else ""


def _can_replay(sim: AnySimulation) -> bool:
    """Return whether this process can compute a run's rounds again. Noise must not repeat."""
    if isinstance(sim, MethodSimulation):
        return sim.population.is_local
    return sim.account is None and not runs_on_flower_nodes(sim) and not has_multiple_ranks(sim)


def _replay_first_rounds(sim: AnySimulation, history: list[Row]) -> str:
    """Compute the stored rounds up to the first with scores, and name the first changed value."""
    if not isinstance(sim, MethodSimulation):
        # The other runs of a stack do not wait for these rounds.
        sim = replace(sim, runtime=getattr(sim.runtime, "alone", sim.runtime))
    scored = (count for count, row in enumerate(history, 1) if row.get("train_loss") is not None)
    trainer = create_trainer(sim)
    with suppress_warnings():
        progress = trainer.begin().progress
        for stored in history[: max(next(scored, 0), _MIN_REPLAYED_ROUNDS)]:
            state, row, record, _ = trainer.step(progress, release=False)
            progress = Progress(state, [*progress.history, row], [*progress.records, record])
            for column, old in stored.items():
                is_compared = column in _TRAINING_COLUMNS or column.startswith(_SCORE_PREFIXES)
                if is_compared and _has_changed(old, new := row.get(column)):
                    return f"{column} of round {stored['round']} was {old:.6g}, and is {new:.6g}"
    return ""


def _has_changed(old: float | None, new: float | None) -> bool:
    if old is None or new is None or (isnan(old) and isnan(new)):
        return False
    return not isclose(old, new, rel_tol=_REPLAY_TOLERANCE, abs_tol=1e-12)


def _has_capped_batches(sim: AnySimulation, progress: Progress | None) -> bool:
    batch_size = sim.data.batch_size if isinstance(sim, MethodSimulation) else sim.batch_size
    return has_capped_batches(sim.clients, batch_size)


def _damps_drift_by_default(sim: AnySimulation, progress: Progress | None) -> bool:
    if isinstance(sim, MethodSimulation):
        return False
    correction = sim.strategy.correction
    # Such a run has had its rate ever since it is accepted.
    if tracks_mean_drift(correction, sim.strategy.downlink):
        return False
    damped = find_damped_form(correction)
    return damped is not None and damped.is_default and damped.drift_rate < 1


def _has_late_buffers(sim: AnySimulation, progress: Progress | None) -> bool:
    if isinstance(sim, MethodSimulation) or sim.objective.task:
        return False
    return bool(get_mutation_record(sim.objective.model).late_buffers)


def _has_wrong_best_round(sim: AnySimulation, progress: Progress | None) -> bool:
    if sim.keep_best is None or progress is None or progress.best is None:
        return False
    column, mode = sim.keep_best
    scores = [row.get(column) for row in progress.history]
    finite = [score for score in scores if score is not None and isfinite(score)]
    return bool(finite) and progress.best.value != (max if mode == "max" else min)(finite)


def _samples_by_zero_updates(sim: AnySimulation, progress: Progress | None) -> bool:
    if isinstance(sim, MethodSimulation) or not isinstance(sim.strategy.sampling, Importance):
        return False
    return progress is None or bool(np.any(progress.state.sampling == 0))


# For each rule whose evidence is the built run: whether it would have changed this run.
_MEETS_RULE: dict[str, Callable[[AnySimulation, Progress | None], bool]] = {
    "batch_cap": _has_capped_batches,
    "best_round": _has_wrong_best_round,
    "drift_rate": _damps_drift_by_default,
    "importance": _samples_by_zero_updates,
    "late_buffers": _has_late_buffers,
}
