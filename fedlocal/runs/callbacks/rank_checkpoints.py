"""The callback by which the ranks of a run agree on checkpoints and on stopping at a signal."""

from collections.abc import Sequence
from pathlib import Path

from fedlocal.runs.callbacks.base import Callback, Snapshot
from fedlocal.runs.callbacks.checkpoints import CheckpointTimer, has_ended_with_budget
from fedlocal.runs.checkpoints.checkpoint import Checkpointing
from fedlocal.runs.rank_trainer import RankTrainer
from fedlocal.utils.run_layout import CHECKPOINT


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
