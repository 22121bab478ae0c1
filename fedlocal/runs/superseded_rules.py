"""Decide whether a stored run has followed a rule of `migrations.rules`, and so cannot continue."""

from collections.abc import Callable, Collection
from dataclasses import replace

import numpy as np

from fedlocal.data.clients.batch_cap import has_capped_batches
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.migrations.rules import RULES
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.privacy.resume_checks import runs_on_flower_nodes
from fedlocal.rounds.progress import Progress, has_wrong_best_round, is_finished
from fedlocal.runs.checkpoints.checkpoint import Checkpoint
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.method_trainer import create_trainer
from fedlocal.runs.record.data import digest_run_data
from fedlocal.runs.trainer import State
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
    """Return why the stored rounds of a run may differ from today's; "" if they do not.

    Args:
        sim: The run as it is built today. The caller has compared the digest of its data.
        saved: Its checkpoint; None if a private run has computed rounds and saved none.
        suspects: Names of the rules that the run may have followed, by its stored files.
    """
    if saved is not None and is_finished(create_trainer(sim).settings, saved.progress):
        # No round follows, but a result cannot be built from a state that lacks buffers.
        saved = saved._replace(superseded_rules=())
        suspects = {"late_buffers"}.intersection(suspects)
    can_replay = saved is not None and _can_replay(sim)
    has_evidence = {
        "data": can_replay or (saved is not None and saved.identity.data != ""),
        "replay": can_replay,
        "none": True,
    }
    rules = {name: rule for name, rule in RULES.items() if name in suspects}
    for name, rule in rules.items():
        if rule.evidence == "run":
            if _MEETS_RULE[name](sim, saved and saved.progress):
                return f"it follows a superseded rule: {rule.cause}"
        elif not has_evidence[rule.evidence]:
            return f"it cannot be checked for a superseded rule: {rule.cause}"
    # Any such rule of its release asks for a replay, which shows more than the settings do.
    if saved and can_replay and any(map(_needs_replay, [*rules, *saved.superseded_rules])):
        if change := _find_changed_value(sim, saved.progress):
            names = ", ".join(filter(_needs_replay, rules))
            cause = f"a superseded rule ({names})" if names else "a correction"
            return f"{change}, because of {cause} or of other settings"
    return ""


def find_superseded_data_rule(
    sim: AnySimulation, saved: Identity, suspects: Collection[str]
) -> str:
    """Return which of these rules may explain why a run's data differ; "" if none is needed."""
    rules = [rule for name, rule in RULES.items() if name in suspects and rule.evidence == "data"]
    if not rules or saved.data in ("", digest_run_data(sim)):
        return ""
    causes = ", or ".join(rule.cause for rule in rules)
    return f"its data differ. Unless they were edited, it follows a superseded rule: {causes}"


def _needs_replay(name: str) -> bool:
    return RULES[name].evidence == "replay"


def _can_replay(sim: AnySimulation) -> bool:
    """Return whether this process can compute a run's rounds again. Noise must not repeat."""
    if isinstance(sim, MethodSimulation):
        return sim.population.is_local
    return sim.account is None and not runs_on_flower_nodes(sim) and not has_multiple_ranks(sim)


def _find_changed_value(sim: AnySimulation, stored: Progress) -> str:
    """Compute the rounds up to the first with scores, and the last scores; name a changed value."""
    if not isinstance(sim, MethodSimulation):
        # The other runs of a stack do not wait for these rounds.
        sim = replace(sim, runtime=getattr(sim.runtime, "alone", sim.runtime))
    rows = stored.history
    first_scored = next((number for number, row in enumerate(rows, 1) if _has_scores(row)), 0)
    trainer = create_trainer(sim)
    with suppress_warnings():
        progress = trainer.begin().progress
        for stored_row in rows[: max(first_scored, _MIN_REPLAYED_ROUNDS)]:
            state, row, record, _ = trainer.step(progress, release=False)
            progress = Progress(state, [*progress.history, row], [*progress.records, record])
            if change := _compare_rows(stored_row, row):
                return change
        if len(rows) > len(progress.history) and _has_scores(rows[-1]):
            # An untrained model may have the same accuracy under two rules.
            last_state: State = stored.state
            return _compare_rows(rows[-1], rows[-1] | trainer.evaluate(last_state))
    return ""


def _has_scores(row: Row) -> bool:
    return any(row[column] is not None for column in row if column.startswith(_SCORE_PREFIXES))


def _compare_rows(stored: Row, replayed: Row) -> str:
    """Name the first stored value of a round that its replay does not have; "" if there is none."""
    # The last round of a run has scores, which it lacks once the run is longer.
    prefixes = _SCORE_PREFIXES if _has_scores(replayed) else ()
    for column, old in stored.items():
        if old is None or not (column in _TRAINING_COLUMNS or column.startswith(prefixes)):
            continue
        new = replayed.get(column)
        if new is None or not np.isclose(old, new, _REPLAY_TOLERANCE, 1e-12, equal_nan=True):
            now = "empty" if new is None else f"{new:.6g}"
            return f"{column} of round {stored['round']} was {old:.6g}, and is now {now}"
    return ""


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
    return damped is not None and damped.is_default


def _has_late_buffers(sim: AnySimulation, progress: Progress | None) -> bool:
    if isinstance(sim, MethodSimulation) or sim.objective.task:
        return False
    return bool(sim.objective.writes.late_buffers)


def _has_wrong_best_round(sim: AnySimulation, progress: Progress | None) -> bool:
    return progress is not None and has_wrong_best_round(sim.keep_best, progress)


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
