"""Execution of a prepared run with callbacks, checkpoints and Ctrl-C."""

import signal
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from math import ceil
from pathlib import Path
from typing import Any

from fedlocal.rounds.callbacks import Callback, Callbacks, Checkpoints, StopAtSignal
from fedlocal.rounds.callbacks.progress_checks import Duration, progress_checks, snapshot_keepers
from fedlocal.rounds.checkpoints.checkpoint import Checkpoint, Checkpointing, load_checkpoint
from fedlocal.rounds.checkpoints.fingerprint import identity_of, other_draws, settings_digest
from fedlocal.rounds.checkpoints.private_resume import (
    ADVICE,
    as_resumed,
    next_checkpoint,
    restart,
    restarts_of,
)
from fedlocal.rounds.extensions.guard import guard_of
from fedlocal.rounds.privacy.refusals import why_not_resumed
from fedlocal.rounds.privacy.restarts import can_restart, restarted
from fedlocal.rounds.results.result import Result
from fedlocal.rounds.results.result_files import check_python_folder
from fedlocal.rounds.results.run_result import result_of
from fedlocal.rounds.run_loop import Progress, continued, initial_progress, run
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.folder_lock import lock_folder
from fedlocal.utils.interrupt import Interrupted, defer_signals

CHECKPOINT = "checkpoint"
# Number of checkpoints of a run by default.
CHECKPOINTS = 10


def run_to_result(
    sim: Simulation,
    callbacks: Sequence[Any],
    schedule: Checkpointing | None,
    resume: str | Path | None,
    progress_bar: bool,
) -> Result:
    """Run to the last round, or to an interruption, and return the result.

    Args:
        sim: The run.
        callbacks: Callbacks of the user.
        schedule: Rounds at which checkpoints are due; None saves ten in a run.
        resume: Folder for the checkpoints; None saves none.
        progress_bar: Whether to show the progress, on a terminal or in a notebook.
    """
    with _alone_in(resume), defer_signals([signal.SIGINT]) as held:
        schedule = schedule or Checkpointing(every=ceil(sim.rounds / CHECKPOINTS))
        every = schedule.every
        first = initial_progress(sim) if resume is None else resumed(sim, Path(resume), every)
        sim = as_resumed(sim, first)
        checks = progress_checks(guard_of(sim).loss)
        followers = [*callbacks, *checks, *_display(progress_bar, sim)]
        if resume is not None:
            place = Path(resume) / CHECKPOINT
            place.parent.mkdir(parents=True, exist_ok=True)
            followers.append(Checkpoints(place, schedule, sim, held))
        running = Callbacks(sim, first, [*followers, StopAtSignal(held)])
        # Its server state would stay in memory until the end.
        del first
        try:
            with running:
                run(sim, running.progress, running.after_round, not snapshot_keepers(callbacks))
        except Interrupted as stop:
            print(
                f"fedlocal: interrupted {stop}; the result is that of this round", file=sys.stderr
            )
        state = running.progress.state
        if state.divergence:
            print(
                f"fedlocal: the run ended after round {state.round_index}: {state.divergence}",
                file=sys.stderr,
            )
        return result_of(sim, running.progress)


def resumed(sim: Simulation, folder: Path, every: int = 0) -> Progress:
    """Return the progress of the run in this folder, or that of a new run.

    `every` is the number of rounds between checkpoints. It tells which rounds a private run of
    another version may have computed.

    Raises:
        ValueError: The folder has a checkpoint of another run.
    """
    check_python_folder(folder)
    saved = load_checkpoint(folder / CHECKPOINT, sim.start.device)
    if saved is None:
        return initial_progress(sim)
    now = identity_of(sim, saved.identity)
    if difference := saved.identity.difference(now):
        other = saved.identity.version != now.version
        hint = "; loaders of fedlocal.data may need reading=1, 2 or 3, see docs/formats.md" * other
        if sim.account is not None and not other:
            hint = (
                "; an epsilon gives another noise for more rounds: give privacy the first rounds="
            )
        raise ValueError(
            f"resume={folder} holds the checkpoint of another run: {difference} differs; give the"
            f" same as before, or another folder{hint}"
        )
    if reason := why_not_resumed(sim, saved.identity.version, now.version, can_restart(sim)):
        raise ValueError(f"resume={folder}: {reason}")
    done = len(saved.progress.history)
    if done > sim.rounds:
        raise ValueError(
            f"resume={folder} holds {done} rounds of this run, more than rounds={sim.rounds}; give"
            " at least as many, or another folder"
        )
    progress = continued(sim, saved.progress)
    if saved.identity.version == now.version:
        return progress
    compared = "its method and settings are not compared"
    if sim.account is not None:
        progress = _restarted(sim, Checkpoint(saved.identity, progress), folder, every)
        compared = "and epsilon holds only if it had the same rounds= and checkpoint= as this call"
    print(
        f"fedlocal: {folder} was begun with fedlocal {saved.identity.version} and goes on with"
        f" {now.version}; its data are the same, {compared}{other_draws(saved.identity, sim)}",
        file=sys.stderr,
    )
    return progress


def _restarted(sim: Simulation, saved: Checkpoint, folder: Path, every: int) -> Progress:
    """Return the progress of a private run that another version began.

    Raises:
        ValueError: Its settings may differ, which would make the account of its rounds wrong.
    """
    identity, progress = saved
    if identity.run != settings_digest(sim, identity.version):
        raise ValueError(
            f"resume={folder}: fedlocal {identity.version} began this run, and its privacy, method,"
            " model or seed cannot be shown to be the same, so its rounds cannot be accounted for;"
            f" give the same arguments as before, or {ADVICE}"
        )
    last = restarted(sim, restarts_of(progress)).rounds
    until = next_checkpoint(len(progress.history), every, last)
    return restart(sim, progress, until, folder / CHECKPOINT)


def _alone_in(folder: str | Path | None) -> AbstractContextManager[None]:
    """Hold the folder of a run, if there is one."""
    if folder is None:
        return nullcontext()
    Path(folder).mkdir(parents=True, exist_ok=True)
    return lock_folder(Path(folder))


def _display(wanted: bool, sim: Simulation) -> list[Callback]:
    if not wanted:
        return []
    # rich takes 50 ms to import.
    from fedlocal.rounds.callbacks.progress_bar import progress_display

    return [progress_display(), Duration(sim.evaluate)]
