"""The callback by which the ranks of a run agree on checkpoints and on stopping at a signal."""

from collections.abc import Sequence
from pathlib import Path

from fedlocal.runs.callbacks.base import Callback, Snapshot, get_stored_progress
from fedlocal.runs.callbacks.checkpoints import is_checkpoint_due
from fedlocal.runs.checkpoints.checkpoint import Checkpointing
from fedlocal.runs.rank_trainer import RankTrainer
from fedlocal.utils.run_layout import CHECKPOINT


class RankCheckpoints(Callback):
    """Replaces `Checkpoints` on every rank.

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
        held: Sequence[int],
    ) -> None:
        """Save to the run's `folder`, which is None on all ranks but rank 0."""
        self._trainer = trainer
        self._folder = folder
        self._schedule = schedule
        self._held = held
        self.signals: list[int] = []

    def on_round(self, run: Snapshot) -> None:
        """Save a checkpoint if one is due, or if any rank had a signal."""
        saves = self._folder is not None
        is_due_here = saves and is_checkpoint_due(self._schedule, run)
        own = self._held[0] if self._held else 0, saves, is_due_here
        signal, saves, is_due = self._trainer.ranks.find_largest(own)
        if is_due or (signal and saves):
            self._trainer.save(get_stored_progress(run), self._folder and self._folder / CHECKPOINT)
        if signal:
            self.signals.append(signal)
