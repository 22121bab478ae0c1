"""Callbacks that save checkpoints and end a run at a signal, in one process or on several ranks."""

from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from time import monotonic

from fedlocal.rounds.goal import find_budget
from fedlocal.runs.callbacks.base import Callback, Snapshot
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, Checkpointing, Journal, save_checkpoint
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.loop import Trainer
from fedlocal.runs.ranks import RankTrainer
from fedlocal.utils.files.run_layout import CHECKPOINT
from fedlocal.utils.machine.interrupt import Interrupted

MAX_SECONDS_WITHOUT_CHECKPOINT = 600


def has_ended_with_budget(run: Snapshot) -> bool:
    """Return whether this is the last round of a run with a cost budget.

    If such a run has scheduled checkpoints, it saves one now, because the budget may end it before
    the first of them.
    """
    has_budget = find_budget(run.trainer.settings.goal) is not None
    return has_budget and run.is_finished and not run.divergence


class CheckpointTimer:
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


class Checkpoints(Callback):
    """Callback that saves a checkpoint on schedule, and when an OS signal interrupts the run."""

    def __init__(
        self,
        folder: Path,
        schedule: Checkpointing,
        trainer: Trainer,
        held: Sequence[int] = (),
    ) -> None:
        """Save to `folder`.

        Args:
            folder: Folder of the checkpoint.
            schedule: Rounds at which a checkpoint is due.
            trainer: The trainer of the run.
            held: The list to which `defer_signals` appends each OS signal that arrives.
        """
        self._folder = folder
        self._schedule = schedule
        self._timer = CheckpointTimer(schedule)
        self._journal = Journal()
        self._trainer = trainer
        self._pending_signals = held

    def on_round(self, run: Snapshot) -> None:
        saves_end = bool(self._schedule.every) and has_ended_with_budget(run)
        if self._pending_signals or self._timer.is_due(run.round) or saves_end:
            self.save(run)

    def save(self, run: Snapshot) -> None:
        """Write a checkpoint now."""
        progress = run.compact_progress
        weights = self._trainer.collect_weights(progress.state)
        save_checkpoint(self._folder, Checkpoint(self._identity, progress, weights), self._journal)
        self._timer.restart()

    @cached_property
    def _identity(self) -> Identity:
        """The digests of the run's settings and data, which every checkpoint stores."""
        return self._trainer.identify()


class StopAtSignal(Callback):
    """Callback that ends a run after the round in which an OS signal, such as Ctrl-C, arrived."""

    def __init__(self, held: Sequence[int], folder: Path | None = None) -> None:
        """Watch `held`, the list that `defer_signals` fills; `folder` is the run's folder."""
        self._pending_signals = held
        self._folder = folder

    def on_round(self, run: Snapshot) -> None:
        """Raise Interrupted if there was a signal."""
        if self._pending_signals:
            place = f"after round {run.round} of {run.rounds}"
            raise Interrupted(place, self._folder, self._pending_signals[0])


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
        self._timer = CheckpointTimer(schedule)
        self._is_due = flags.add(lambda: has_folder and self._timer.is_due(self._next_round))

    def on_start(self, run: Snapshot) -> None:
        self._next_round = run.round + 1

    def on_round(self, run: Snapshot) -> None:
        """Save a checkpoint if one is due, or if any rank had a signal."""
        self._next_round = run.round + 1
        signal = self._get_signal()
        saves_end = self._has_schedule() and has_ended_with_budget(run)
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
