"""Execute a prepared run with callbacks, checkpoints and handling of Ctrl-C."""

import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from math import ceil
from pathlib import Path
from typing import Any

from fedlocal.rounds.extensions.guard import guard_of
from fedlocal.rounds.privacy.checks import why_not_resumed
from fedlocal.rounds.privacy.restarts import can_restart
from fedlocal.rounds.run_loop import Progress, add_new_columns, initial_progress, run
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.callbacks import Callback, Callbacks, Checkpoints, StopAtSignal
from fedlocal.runs.callbacks.progress_checks import Duration, progress_checks, snapshot_keepers
from fedlocal.runs.checkpoints.call_settings import find_changed_settings, save_settings
from fedlocal.runs.checkpoints.changed_draws import changed_draws
from fedlocal.runs.checkpoints.checkpoint import Checkpointing, load_checkpoint
from fedlocal.runs.checkpoints.fingerprint import has_same_settings, identity_of
from fedlocal.runs.checkpoints.legacy_behavior import (
    record_legacy_behavior,
    restore_legacy_behavior,
)
from fedlocal.runs.checkpoints.private_resume import as_resumed
from fedlocal.runs.dp_resume import from_checkpoint, mark_killed, without_checkpoint
from fedlocal.runs.results.result import Result
from fedlocal.runs.results.result_files import check_python_folder
from fedlocal.runs.results.run_result import result_of
from fedlocal.utils.folder_lock import has_lock_of_other_version, lock_folder
from fedlocal.utils.interrupt import Interrupted, defer_signals
from fedlocal.utils.run_layout import CHECKPOINT
from fedlocal.utils.source_code import strip_digest
from fedlocal.utils.version import __version__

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
    schedule = schedule or Checkpointing(every=ceil(sim.rounds / CHECKPOINTS))
    folder = nullcontext(False) if resume is None else _alone_in(Path(resume), sim)
    with folder as existed, defer_signals([signal.SIGINT]) as held:
        if resume is None or not existed:
            first = initial_progress(sim)
        else:
            first = resumed(sim, Path(resume), schedule.every)
        if resume is not None:
            save_settings(Path(resume) / CHECKPOINT, sim)
        sim = as_resumed(sim, first)
        checks = progress_checks(guard_of(sim).loss)
        followers = [*callbacks, *checks, *_display(progress_bar, sim)]
        if resume is not None:
            place = Path(resume) / CHECKPOINT
            followers.append(Checkpoints(place, schedule, sim, held))
        running = Callbacks(sim, first, [*followers, StopAtSignal(held)])
        # Its server state would stay in memory until the end.
        del first
        try:
            with running:
                run(sim, running.progress, running.after_round, not snapshot_keepers(callbacks))
        except Interrupted as stop:
            print(f"fedlocal: interrupted {stop}; returning the result so far", file=sys.stderr)
        state = running.progress.state
        if state.divergence:
            print(
                f"fedlocal: the run ended after round {state.round_index}: {state.divergence}",
                file=sys.stderr,
            )
        return result_of(sim, running.progress)


def resumed(sim: Simulation, folder: Path, every: int = 0) -> Progress:
    """Return the progress of the run in this folder, or that of a new run.

    `every` is the number of rounds between the checkpoints of this call.

    Raises:
        ValueError: The folder has a checkpoint of another run.
    """
    check_python_folder(folder)
    place = folder / CHECKPOINT
    saved = load_checkpoint(place, sim.start.device)
    if saved is None and sim.account is None:
        return initial_progress(sim)
    if saved is None:
        return without_checkpoint(sim, place, (every, ceil(sim.rounds / CHECKPOINTS)))
    saved = record_legacy_behavior(sim, saved)
    sim = restore_legacy_behavior(sim, saved.progress.state)
    now = identity_of(sim, saved.identity)
    if difference := saved.identity.difference(now):
        other = saved.identity.version != now.version
        hint = (
            "; loaders of fedlocal.data may need an earlier reading=, see docs/formats.md" * other
        )
        if sim.account is not None and not other:
            hint = (
                "; with a target epsilon the noise depends on the number of rounds: set"
                " privacy.rounds to the original number"
            )
        raise ValueError(
            f"resume={folder} holds the checkpoint of another run: {difference} differs; use the"
            f" same settings as before, or another folder{hint}"
        )
    if reason := why_not_resumed(sim, saved.identity.version, now.version, can_restart(sim)):
        raise ValueError(f"resume={folder}: {reason}")
    done = len(saved.progress.history)
    if done > sim.rounds:
        raise ValueError(
            f"resume={folder} holds {done} rounds of this run, more than rounds={sim.rounds}; give"
            " at least as many, or another folder"
        )
    progress = add_new_columns(sim, saved.progress)
    if saved.identity.version == now.version:
        return progress
    compared = "and so are its method and settings"
    if not has_same_settings(saved.identity, sim):
        _check_settings(sim, folder, saved.identity.version)
        compared = "but not all of its settings can be compared"
    if sim.account is not None:
        progress = from_checkpoint(sim, saved._replace(progress=progress), place, every)
        compared = "and so are its method and privacy settings"
    print(
        f"fedlocal: {folder} was begun with fedlocal {saved.identity.version} and resumes with"
        f" {now.version}; its data are the same, {compared}{changed_draws(saved.identity, sim)}",
        file=sys.stderr,
    )
    return progress


def _check_settings(sim: Simulation, folder: Path, version: str) -> None:
    """Raise ValueError if another commit of this version began the run with other settings.

    Another version may have corrected a default, so its settings are not compared.
    """
    if strip_digest(version) != __version__:
        return
    if changes := find_changed_settings(folder / CHECKPOINT, sim):
        raise ValueError(
            f"resume={folder} holds the checkpoint of another run: {'; '.join(changes[:3])}; use"
            " the same settings as before, or another folder"
        )


@contextmanager
def _alone_in(folder: Path, sim: Simulation) -> Iterator[bool]:
    """Lock the folder of a run, and yield whether the folder already existed."""
    existed, was_killed = folder.exists(), has_lock_of_other_version(folder)
    folder.mkdir(parents=True, exist_ok=True)
    with lock_folder(folder):
        if was_killed and sim.account is not None:
            mark_killed(folder / CHECKPOINT)
        yield existed


def _display(wanted: bool, sim: Simulation) -> list[Callback]:
    if not wanted:
        return []
    # rich takes 50 ms to import.
    from fedlocal.runs.callbacks.progress_bar import progress_display

    return [progress_display(), Duration(sim.evaluate)]
