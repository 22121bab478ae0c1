"""The callback by which the ranks of a run agree on checkpoints and on stopping at a signal."""

from collections.abc import Sequence
from pathlib import Path

from fedlocal.runs.callbacks.base import Callback, Snapshot, get_unexpanded_progress
from fedlocal.runs.callbacks.checkpoints import is_checkpoint_due
from fedlocal.runs.checkpoints.checkpoint import Checkpointing
from fedlocal.runs.rank_trainer import RankTrainer
from fedlocal.utils.run_layout import CHECKPOINT


class RankCheckpoints(Callback):
    """Callback that saves the checkpoints of a distributed run, in place of `Checkpoints`.

    A checkpoint needs the states of all ranks, so a signal to any rank stops all of them after the
    same round.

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
        self._schedule = schedule
        self._pending_signals = pending_signals
        self.signals: list[int] = []

    def on_round(self, run: Snapshot) -> None:
        """Save a checkpoint if one is due, or if any rank had a signal."""
        has_folder = self._folder is not None
        is_due_here = has_folder and is_checkpoint_due(self._schedule, run)
        local_signal = self._pending_signals[0] if self._pending_signals else 0
        signal, any_has_folder, is_due = self._trainer.ranks.all_reduce_max(
            (local_signal, has_folder, is_due_here)
        )
        if is_due or (signal and any_has_folder):
            checkpoint_folder = None if self._folder is None else self._folder / CHECKPOINT
            self._trainer.save(get_unexpanded_progress(run), checkpoint_folder)
        if signal:
            self.signals.append(signal)
