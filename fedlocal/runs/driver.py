"""Run a trainer's rounds with callbacks and checkpoints, for the CLI, `simulate` and Flower."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from time import monotonic
from typing import Any

from fedlocal.rounds.goal import find_budget
from fedlocal.runs.callbacks.base import Callback, Callbacks, Snapshot, StopAtSignal
from fedlocal.runs.callbacks.progress_checks import (
    DurationEstimator,
    create_progress_checks,
    is_arrival_recording_too_short,
    list_snapshot_keeping_callbacks,
    warn_if_under_or_over_budget,
)
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, Checkpointing, Journal, save_checkpoint
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.loop import ActiveRun, Trainer, run_rounds
from fedlocal.runs.ranks import RankTrainer
from fedlocal.runs.results.result import Result
from fedlocal.runs.trainers import SlotTrainer
from fedlocal.runs.warnings_file import start_saving_warnings
from fedlocal.utils.checks import list_causes
from fedlocal.utils.deviations import DeviationRefused
from fedlocal.utils.files.run_layout import CHECKPOINT
from fedlocal.utils.run_warnings import record_warning, show_warnings_once

MAX_SECONDS_WITHOUT_CHECKPOINT = 600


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

    schedule = checkpointing or Checkpointing()
    saver: Checkpoints | RankCheckpoints | None = None
    if isinstance(trainer, RankTrainer):
        saver = RankCheckpoints(trainer, folder, schedule, pending_signals)
        stop = StopAtSignal(saver.signals, folder)
    elif folder is None or trainer.settings.rounds == 0:
        stop = StopAtSignal(pending_signals)
    else:
        saver = Checkpoints(folder / CHECKPOINT, schedule, trainer, pending_signals)
        stop = StopAtSignal(pending_signals, folder)

    settings = trainer.settings
    all_callbacks = [*recorders, *callbacks]
    if warn_of_problems:
        all_callbacks += create_progress_checks(settings.guard.loss)
    if progress_label is not None:
        # rich takes 50 ms to import.
        from fedlocal.runs.callbacks.progress_bar import create_progress_display

        all_callbacks.append(create_progress_display(progress_label))
    budget = find_budget(settings.goal)
    if estimates_duration and settings.max_steps is None and budget is None:
        all_callbacks.append(DurationEstimator(settings.evaluate))
    if saver is not None:
        # After the recorders, so that a kill in between repeats a round and does not lose it.
        all_callbacks.append(saver)
    all_callbacks.append(stop)

    # A refusal within a round saves the states from before it.
    may_refuse = isinstance(trainer, SlotTrainer) and trainer.sim.objective.writes.needs_watch
    with Callbacks(trainer, run.progress, all_callbacks) as dispatcher:
        with _save_checkpoint_on_refusal(run, saver):
            keeps_states = may_refuse or list_snapshot_keeping_callbacks(callbacks)
            run_rounds(run, dispatcher.after_round, free_old_states=not keeps_states)
        run.progress = trainer.conclude(run.progress)
        if reason := run.progress.state.divergence:
            record_warning(f"the run ended after round {len(run.progress.history)}: {reason}")
        elif (
            warn_of_problems and budget is not None and not is_arrival_recording_too_short(trainer)
        ):
            warn_if_under_or_over_budget(budget, run.progress.history)
        if save_result is not None:
            save_result(trainer.build_result(run.progress))


@contextmanager
def _save_checkpoint_on_refusal(
    run: ActiveRun, saver: Checkpoints | RankCheckpoints | None
) -> Iterator[None]:
    """Save the completed rounds if the next one is refused."""
    try:
        yield
    except Exception as error:
        if isinstance(run.trainer, RankTrainer):
            # Ranks can only save together, so all of them must know of the refusal.
            is_refusal = bool(run.trainer.refusals)
        else:
            is_refusal = any(isinstance(one, DeviationRefused) for one in list_causes(error))
        if is_refusal and saver is not None and run.progress.history:
            saver.save(Snapshot(run.trainer, run.progress))
        raise


class Checkpoints(Callback):
    """Callback that saves a checkpoint on schedule, and when an OS signal interrupts the run."""

    def __init__(
        self, folder: Path, schedule: Checkpointing, trainer: Trainer, held: Sequence[int] = ()
    ) -> None:
        """Save to the checkpoint's `folder`; `held` is the list that `defer_signals` fills."""
        self._folder = folder
        self._schedule = schedule
        self._timer = _CheckpointTimer(schedule)
        self._journal = Journal()
        self._trainer = trainer
        self._pending_signals = held

    def on_round(self, run: Snapshot) -> None:
        saves_end = bool(self._schedule.every) and _has_ended_with_budget(run)
        if self._pending_signals or self._timer.is_due(run.round) or saves_end:
            self.save(run)

    def save(self, run: Snapshot) -> None:
        """Write a checkpoint now."""
        progress = run.compact_progress
        weights = self._trainer.collect_weights(progress.state)
        checkpoint = Checkpoint(self._identity, progress, weights)
        with self._trainer.save_remote_states(progress.state):
            save_checkpoint(self._folder, checkpoint, self._journal)
        self._timer.restart()

    @cached_property
    def _identity(self) -> Identity:
        """The digests of the run's settings and data, which every checkpoint stores."""
        return self._trainer.identify()


class RankCheckpoints(Callback):
    """Callback that saves the checkpoints of a distributed run, in place of `Checkpoints`.

    A checkpoint needs the states of all ranks, so a signal to any rank stops all of them after the
    same round. Signals travel with the updates: one that arrives later counts for the next round.

    Attributes:
        signals: The signal that any rank has received, for `StopAtSignal`; empty if none has.
    """

    def __init__(
        self,
        trainer: RankTrainer,
        folder: Path | None,
        schedule: Checkpointing,
        pending_signals: Sequence[int],
    ) -> None:
        """Save to the run's `folder`, which is None on all ranks but rank 0."""
        self._trainer = trainer
        self._folder = folder
        self.signals: list[int] = []
        self._next_round = 1
        has_folder = folder is not None
        flags = trainer.flags
        self._get_signal = flags.add(lambda: pending_signals[0] if pending_signals else 0)
        self._has_folder = flags.add(lambda: has_folder)
        self._has_schedule = flags.add(lambda: has_folder and bool(schedule.every))
        # Only rank 0 reads its time, and the flag carries its decision to the others.
        self._timer = _CheckpointTimer(schedule)
        self._is_due = flags.add(lambda: has_folder and self._timer.is_due(self._next_round))

    def on_start(self, run: Snapshot) -> None:
        self._next_round = run.round + 1

    def on_round(self, run: Snapshot) -> None:
        """Save a checkpoint if one is due, or if any rank had a signal."""
        self._next_round = run.round + 1
        signal = self._get_signal()
        saves_end = self._has_schedule() and _has_ended_with_budget(run)
        if self._is_due() or saves_end or signal:
            self.save(run)
        if signal:
            self.signals.append(signal)

    def save(self, run: Snapshot) -> None:
        """Write a checkpoint now, if the run has a folder; all ranks must call this together."""
        if self._has_folder():
            checkpoint_folder = None if self._folder is None else self._folder / CHECKPOINT
            self._trainer.save(run.compact_progress, checkpoint_folder)
            self._timer.restart()


class _CheckpointTimer:
    """Decides when a checkpoint is due: by its round, or after ten minutes without one."""

    def __init__(self, schedule: Checkpointing) -> None:
        self._schedule = schedule
        self._last = monotonic()

    def is_due(self, round_index: int) -> bool:
        """Return whether a checkpoint is due after this round. An interval of 0 saves none."""
        is_late = monotonic() - self._last >= MAX_SECONDS_WITHOUT_CHECKPOINT
        return self._schedule.due(round_index) or (is_late and bool(self._schedule.every))

    def restart(self) -> None:
        """Count the time from now, when a checkpoint has been written."""
        self._last = monotonic()


def _has_ended_with_budget(run: Snapshot) -> bool:
    """Return whether this is the last round of a run with a cost budget.

    If such a run has scheduled checkpoints, it saves one now, because the budget may end it before
    the first of them.
    """
    has_budget = find_budget(run.trainer.settings.goal) is not None
    return has_budget and run.is_finished and not run.divergence
