"""The loop over a run's rounds, which collects metrics and records and tracks the best round."""

from collections.abc import Callable
from math import isfinite
from time import perf_counter

from fedlocal.rounds.goal import KeepBest, has_spent_budget
from fedlocal.rounds.ledger import append_record
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.progress import BestRound, Progress, is_finished
from fedlocal.runs.history_columns import backfill_new_columns, drop_placeholder_columns
from fedlocal.runs.trainer import ActiveRun, State, Trainer
from fedlocal.utils.memory import LARGEST_BLOCK_BYTES, release_freed_memory

# Rounds between two returns of freed memory to the OS. Heap fragmentation grows slowly: by a tenth
# in some thousand rounds.
ROUNDS_PER_TRIM = 500


def run_rounds(
    run: ActiveRun, after_round: Callable[[Progress], None], free_old_states: bool
) -> None:
    """Advance a run to its last round.

    Args:
        run: The run. After each round, `run.progress` has the new state, metrics and best round.
        after_round: Called with the progress after each round.
        free_old_states: Whether a round may free the clients' previous states to save memory.
    """
    settings = run.trainer.settings
    if settings.rounds == 0:
        _append_metrics(
            run.trainer, run.progress.history, _score_initial_model(run), run.progress.state
        )
        after_round(run.progress)
    while not is_finished(settings, run.progress):
        state, row, record, executor = run.trainer.step(run.progress, free_old_states)
        _append_metrics(run.trainer, run.progress.history, row, state)
        append_record(run.progress.records, record)
        best = _choose_best_round(settings.keep_best, run.progress.best, state, row)
        run.progress = run.progress._replace(state=state, best=best, executor=executor)
        after_round(run.progress)
        if state.round_index % ROUNDS_PER_TRIM == 0:
            release_freed_memory()
    if settings.model_nbytes > LARGEST_BLOCK_BYTES:
        release_freed_memory()


def _score_initial_model(run: ActiveRun) -> Row:
    """Return the only row of a run without training, as that of round 0."""
    began = perf_counter()
    scores = run.trainer.evaluate(run.progress.state)
    counts = {"round": 0, "local_steps": 0, "period": 0, "lr": None, "answered": 0}
    costs = {"uplink_bytes": 0, "downlink_bytes": 0, "sim_seconds": 0.0}
    return counts | {"local_loss": None} | scores | costs | {"wall_seconds": perf_counter() - began}


def _append_metrics(trainer: Trainer, history: list[Row], row: Row, state: State) -> None:
    """Append a round's metrics `row` to the history, and give all rows the same columns.

    If early stopping ends the run in a round without a full evaluation, `state` is evaluated to
    fill in the missing metrics.
    """
    settings = trainer.settings
    if history:
        # A column stays in the rounds in which no score fills it.
        row |= {column: None for column in history[-1] if column not in row}
    history.append(row)
    lacks_scores = settings.defers_scores and not has_spent_budget(settings.goal, state)
    lacks_metrics = lacks_scores or not settings.is_evaluated(state)
    if settings.goal.met(history) and lacks_metrics:
        # A goal on `local_loss` can end the run between two evaluations.
        metrics = trainer.evaluate(state)
        row |= {column: value for column, value in metrics.items() if row.get(column) is None}
    watched = {settings.goal.column: "goal.metric"}
    if settings.keep_best is not None:
        watched[settings.keep_best.column] = "checkpoint.best"
    drop_placeholder_columns(history, settings.metrics, watched)
    backfill_new_columns(history)


def _choose_best_round(
    criterion: KeepBest | None, best: BestRound | None, state: State, row: Row
) -> BestRound | None:
    """Return the better one of the best round so far and the one that has just finished.

    On a tie the earlier round is kept. A round without a finite value is never the best.

    Args:
        criterion: The metric to compare and its direction; None if the best round is not tracked.
        best: The best round so far, if there is one.
        state: State after the new round.
        row: Metrics of the new round.
    """
    if criterion is None:
        return best
    value = row[criterion.column]
    if value is None or not isfinite(value):
        return best
    if best is not None and (
        value <= best.value if criterion.mode == "max" else value >= best.value
    ):
        return best
    return BestRound(value, state)
