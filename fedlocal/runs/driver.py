"""Assemble a run's callbacks and run its rounds, for the CLI, `simulate` and Flower."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from fedlocal.rounds.goal import find_budget
from fedlocal.runs.callbacks.base import Callback, Callbacks, Snapshot
from fedlocal.runs.callbacks.checkpoints import Checkpoints, RankCheckpoints, StopAtSignal
from fedlocal.runs.callbacks.progress_checks import (
    DurationEstimator,
    create_progress_checks,
    is_arrival_recording_too_short,
    list_snapshot_keeping_callbacks,
    warn_if_under_or_over_budget,
)
from fedlocal.runs.checkpoints.checkpoint import Checkpointing
from fedlocal.runs.loop import ActiveRun, RoundLoopSettings, Trainer, run_rounds
from fedlocal.runs.ranks import RankTrainer
from fedlocal.runs.results.result import Result
from fedlocal.runs.trainers import SlotTrainer
from fedlocal.runs.warnings_file import start_saving_warnings
from fedlocal.utils.checks import list_causes
from fedlocal.utils.files.run_layout import CHECKPOINT
from fedlocal.utils.run_warnings import DeviationRefused, record_warning, show_warnings_once


@show_warnings_once()
def drive_run(
    run: ActiveRun,
    callbacks: Sequence[Any],
    *,
    folder: Path | None = None,
    checkpointing: Checkpointing | None = None,
    recorders: Sequence[Callback] = (),
    save_result: Callable[[Result], None] | None = None,
    pending_signals: Sequence[int] = (),
    progress_label: str | None = None,
    warn_of_problems: bool = True,
    estimates_duration: bool = False,
) -> None:
    """Run the remaining rounds with callbacks, checkpoints and a progress display.

    Afterward `run.progress` holds the completed rounds, even after an error.

    Args:
        run: The trainer and its progress, at the start or at a checkpoint.
        callbacks: Callbacks of the user.
        folder: Folder of the run; None saves no checkpoints and no warnings.
        checkpointing: Rounds at which a checkpoint is due.
        recorders: Callbacks that write the metrics to files and trackers, and keep no snapshot.
        save_result: Called after the last round, before the recorders end.
        pending_signals: The list to which `defer_signals` appends each OS signal that arrives. The
            run ends after the round in which the list becomes non-empty.
        progress_label: Name of the run in the progress display; None shows no progress.
        warn_of_problems: Whether to warn of a diverging loss and of clients that never reply.
        estimates_duration: Whether to print the estimated duration of a long run.

    Raises:
        Interrupted: A signal arrived; a run with a folder has saved its checkpoint.
    """
    trainer = run.trainer
    if folder is not None:
        is_private = isinstance(trainer, SlotTrainer) and trainer.sim.account is not None
        start_saving_warnings(folder, is_private, keep_existing=bool(run.progress.history))
    checkpoint_callbacks = _create_checkpoint_callbacks(
        trainer, folder, checkpointing or Checkpointing(), pending_signals
    )
    all_callbacks = [
        *recorders,
        *callbacks,
        *_create_progress_callbacks(
            trainer.settings, progress_label, warn_of_problems, estimates_duration
        ),
        # After the recorders, so that a kill in between repeats a round and does not lose it.
        *checkpoint_callbacks,
    ]
    # A refusal within a round saves the states from before it.
    may_refuse = isinstance(trainer, SlotTrainer) and trainer.sim.objective.writes.needs_watch
    with Callbacks(trainer, run.progress, all_callbacks) as dispatcher:
        with _save_checkpoint_on_refusal(run, checkpoint_callbacks[0]):
            keeps_states = may_refuse or list_snapshot_keeping_callbacks(callbacks)
            run_rounds(run, dispatcher.after_round, free_old_states=not keeps_states)
        run.progress = trainer.conclude(run.progress)
        budget = find_budget(trainer.settings.goal)
        if reason := run.progress.state.divergence:
            record_warning(f"the run ended after round {len(run.progress.history)}: {reason}")
        elif (
            warn_of_problems and budget is not None and not is_arrival_recording_too_short(trainer)
        ):
            warn_if_under_or_over_budget(budget, run.progress.history)
        if save_result is not None:
            save_result(trainer.build_result(run.progress))


@contextmanager
def _save_checkpoint_on_refusal(run: ActiveRun, saver: Callback) -> Iterator[None]:
    """Save the completed rounds if the next one is refused."""
    try:
        yield
    except Exception as error:
        if isinstance(run.trainer, RankTrainer):
            # Ranks can only save together, so all of them must know of the refusal.
            is_refusal = bool(run.trainer.refusals)
        else:
            is_refusal = any(isinstance(one, DeviationRefused) for one in list_causes(error))
        if is_refusal and isinstance(saver, Checkpoints | RankCheckpoints) and run.progress.history:
            saver.save(Snapshot(run.trainer, run.progress))
        raise


def _create_progress_callbacks(
    settings: RoundLoopSettings,
    progress_label: str | None,
    warn_of_problems: bool,
    estimates_duration: bool,
) -> list[Callback]:
    """Return the callbacks that report on a run while it trains.

    Args:
        settings: Settings of the run.
        progress_label: Name of the run in the progress display; None shows no progress.
        warn_of_problems: Whether to warn of a diverging loss and of clients that never reply.
        estimates_duration: Whether to print the estimated duration of a long run.
    """
    monitors: list[Callback] = []
    if warn_of_problems:
        monitors += create_progress_checks(settings.guard.loss)
    if progress_label is not None:
        # rich takes 50 ms to import.
        from fedlocal.runs.callbacks.progress_bar import create_progress_display

        monitors.append(create_progress_display(progress_label))
    has_known_length = settings.max_steps is None and find_budget(settings.goal) is None
    if estimates_duration and has_known_length:
        monitors.append(DurationEstimator(settings.evaluate))
    return monitors


def _create_checkpoint_callbacks(
    trainer: Trainer, folder: Path | None, schedule: Checkpointing, pending_signals: Sequence[int]
) -> list[Callback]:
    """Return the callbacks that save checkpoints and stop the run on an OS signal, in that order.

    `pending_signals` is the list to which the signal handler appends. Without a `folder` or any
    round, this process writes no checkpoints.
    """
    if isinstance(trainer, RankTrainer):
        rank_checkpoints = RankCheckpoints(trainer, folder, schedule, pending_signals)
        return [rank_checkpoints, StopAtSignal(rank_checkpoints.signals, folder)]
    if folder is None or trainer.settings.rounds == 0:
        return [StopAtSignal(pending_signals)]
    checkpoints = Checkpoints(folder / CHECKPOINT, schedule, trainer, pending_signals)
    return [checkpoints, StopAtSignal(pending_signals, folder)]
