"""Account for the rounds that another version may have computed in a private `simulate` call.

The folder of a call stores neither its number of rounds nor its checkpoint schedule.
"""

import logging
from collections.abc import Sequence
from pathlib import Path

from fedlocal.rounds.privacy.restarts import can_restart, restarted
from fedlocal.rounds.run_loop import Progress, initial_progress
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, has_checkpoint
from fedlocal.runs.checkpoints.fingerprint import has_same_settings
from fedlocal.runs.checkpoints.lost_rounds import (
    latest_next_checkpoint,
    next_checkpoint,
    rounds_in_files,
)
from fedlocal.runs.checkpoints.private_resume import ADVICE, restart, restarts_of
from fedlocal.utils.plurals import count_of
from fedlocal.utils.run_layout import KILLED

log = logging.getLogger(__name__)


def mark_killed(place: Path) -> None:
    """Record that another version was killed before it saved a checkpoint in this folder, if so.

    Only its lock shows this, and the present call replaces the lock even if it is then refused.
    """
    if not has_checkpoint(place):
        place.mkdir(exist_ok=True)
        (place / KILLED).touch()


def from_checkpoint(sim: Simulation, saved: Checkpoint, place: Path, every: int) -> Progress:
    """Return the progress of a private run that another version began.

    Args:
        sim: The run.
        saved: Its checkpoint.
        place: Folder of the checkpoint, inside that of the run.
        every: Rounds between two checkpoints of this call, which an earlier call may have had too.

    Raises:
        ValueError: The run's settings may differ, which would invalidate the privacy accounting.
    """
    identity, progress = saved
    if not has_same_settings(identity, sim):
        raise ValueError(
            f"resume={place.parent}: fedlocal {identity.version} began this run, and its privacy,"
            " method, model or seed cannot be shown to be the same, so its rounds cannot be"
            f" accounted for; give the same arguments as before, or {ADVICE}"
        )
    done = len(progress.history)
    last = _longest(restarted(sim, restarts_of(progress)), 2 * done)
    due = next_checkpoint(done, every, last)
    if not every or done % every:
        # The schedule of this call cannot have written the checkpoint.
        due = max(due, latest_next_checkpoint(done, last))
    elif due < latest_next_checkpoint(done, last):
        log.warning(
            "%s stores no checkpoint schedule, so epsilon assumes that the interrupted call also"
            " saved every %s; with a longer interval that call may have computed more rounds",
            *(place.parent, count_of(every, "round")),
        )
    return restart(sim, progress, max(due, rounds_in_files(place.parent)), place)


def without_checkpoint(sim: Simulation, place: Path, intervals: Sequence[int]) -> Progress:
    """Return the progress of a private run in a folder that existed without a checkpoint.

    Args:
        sim: The run.
        place: Folder for its checkpoint, inside that of the run.
        intervals: Rounds between two checkpoints that an earlier call may have had.

    Raises:
        ValueError: The rounds of another version spend the budget.
    """
    progress = initial_progress(sim)
    if not ((place / KILLED).exists() and can_restart(sim)):
        log.warning(
            "%s has no checkpoint, so epsilon assumes that no other version of fedlocal, and no"
            " call with other arguments, has computed rounds of this run; if one has, use another"
            " seed and add both epsilons",
            place.parent,
        )
        return progress
    log.warning(
        "another version of fedlocal was killed in %s before its first checkpoint; epsilon assumes"
        " that it had the same data, method and privacy as this call",
        place.parent,
    )
    due = max(next_checkpoint(0, every, sim.rounds) for every in intervals)
    return restart(sim, progress, max(due, rounds_in_files(place.parent)), place)


def _longest(sim: Simulation, most: int) -> int:
    """Return the run's rounds, or up to `most` if its noise was calibrated for more rounds."""
    account, last = sim.account, sim.rounds
    if account is None or account.budget is None:
        return last
    while last < most and (account.of_rounds(last + 1) or 0.0) <= account.budget:
        last += 1
    return last
