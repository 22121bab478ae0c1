"""Assemble a run's callbacks and run its rounds, for the command, `simulate` and Flower."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from fedlocal.rounds.goal import find_budget
from fedlocal.runs.callbacks import Callback, Callbacks, Checkpoints, StopAtSignal
from fedlocal.runs.callbacks.progress_checks import (
    Duration,
    has_short_arrival_order,
    list_snapshot_keepers,
    progress_checks,
    warn_of_missed_budget,
)
from fedlocal.runs.callbacks.rank_checkpoints import RankCheckpoints
from fedlocal.runs.checkpoints.checkpoint import Checkpointing
from fedlocal.runs.loop import run_rounds
from fedlocal.runs.rank_trainer import RankTrainer
from fedlocal.runs.results.result import Result
from fedlocal.runs.slot_trainer import SlotTrainer
from fedlocal.runs.trainer import ActiveRun
from fedlocal.utils.run_layout import CHECKPOINT
from fedlocal.utils.run_warnings import record_warning, show_warnings_once
from fedlocal.utils.warnings_file import store_warnings


@show_warnings_once()
def drive_run(
    run: ActiveRun,
    callbacks: Sequence[Any],
    *,
    folder: Path | None = None,
    checkpointing: Checkpointing | None = None,
    recorders: Sequence[Callback] = (),
    save_result: Callable[[Result], None] | None = None,
    held: Sequence[int] = (),
    label: str | None = None,
    warns: bool = True,
    estimates_duration: bool = False,
) -> None:
    """Run to the last round. `run.progress` has the completed rounds, also after an error.

    Args:
        run: The run.
        callbacks: Callbacks of the user.
        folder: Folder of the run; None saves no checkpoints and no warnings.
        checkpointing: Rounds at which a checkpoint is due.
        recorders: Callbacks that write the metrics to files and trackers, and keep no snapshot.
        save_result: Called after the last round, before the recorders end.
        held: Deferred signals; the run ends after the round in which it finds one.
        label: Name of the run in the progress display; None shows no progress.
        warns: Whether to warn of a diverging loss and of clients that never reply.
        estimates_duration: Whether to print the estimated duration of a long run.

    Raises:
        Interrupted: A signal arrived; a run with a folder has saved its checkpoint.
    """
    trainer = run.trainer
    if folder is not None:
        is_private = isinstance(trainer, SlotTrainer) and trainer.sim.account is not None
        store_warnings(folder, is_private, keeps_earlier=bool(run.progress.history))
    ordered = [*recorders, *callbacks]
    if warns:
        ordered += progress_checks(trainer.settings.guard.loss)
    if label is not None:
        # rich takes 50 ms to import.
        from fedlocal.runs.callbacks.progress_bar import create_progress_display

        ordered.append(create_progress_display(label))
    budget = find_budget(trainer.settings.goal)
    if estimates_duration and trainer.settings.max_steps is None and budget is None:
        ordered.append(Duration(trainer.settings.evaluate))
    # After the recorders, so that a kill in between repeats a round and does not lose it.
    schedule = checkpointing or Checkpointing()
    if isinstance(trainer, RankTrainer):
        ordered.append(of_ranks := RankCheckpoints(trainer, folder, schedule, held))
        held = of_ranks.signals
    elif folder is not None:
        ordered.append(Checkpoints(folder / CHECKPOINT, schedule, trainer, held))
    ordered.append(StopAtSignal(held, folder))
    with Callbacks(trainer, run.progress, ordered) as active:
        run_rounds(run, active.after_round, release=not list_snapshot_keepers(callbacks))
        run.progress = trainer.conclude(run.progress)
        if reason := run.progress.state.divergence:
            record_warning(f"the run ended after round {len(run.progress.history)}: {reason}")
        elif warns and budget is not None and not has_short_arrival_order(trainer):
            warn_of_missed_budget(budget, run.progress.history)
        if save_result is not None:
            save_result(trainer.build_result(run.progress))
