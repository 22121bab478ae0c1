"""Bound the rounds that another version may have computed in a private `simulate` call.

The folder of a call stores neither its number of rounds nor its checkpoint schedule.
"""

from math import ceil
from pathlib import Path

from fedlocal.rounds.privacy.key import has_secret_key
from fedlocal.rounds.privacy.restarts import apply_privacy_restarts, can_resume_with_new_noise
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import DEFAULT_NUM_CHECKPOINTS, has_checkpoint
from fedlocal.runs.checkpoints.lost_rounds import (
    bound_next_checkpoint_round,
    count_rounds_in_files,
    find_next_checkpoint_round,
)
from fedlocal.runs.checkpoints.private_resume import list_dp_noise_restarts
from fedlocal.utils.plurals import format_count
from fedlocal.utils.run_layout import CHECKPOINT, KILLED
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def write_killed_run_marker(checkpoint_folder: Path) -> None:
    """Write a marker file: an attempt that cannot be repeated may end before any checkpoint.

    Privacy accounting must count the rounds of that attempt, which has a secret key or another
    version. A stale lock file is no lasting trace: the next call replaces it, even if refused.
    Nothing is written if the folder has a checkpoint.
    """
    if not has_checkpoint(checkpoint_folder):
        checkpoint_folder.mkdir(mode=0o700, exist_ok=True)
        (checkpoint_folder / KILLED).touch()


def bound_rounds_after_checkpoint(
    sim: Simulation, progress: Progress, folder: Path, checkpoint_interval: int
) -> int:
    """Return the last round that an interrupted private run may have reached past its checkpoint.

    The rounds up to this bound are charged to the privacy budget when the run resumes.

    Args:
        sim: The run.
        progress: The progress in its checkpoint.
        folder: Folder of the run.
        checkpoint_interval: Checkpoint interval, in rounds, of the resuming `simulate` call.
            If it divides the checkpoint's round, the interrupted call is assumed to have used it.
    """
    completed_rounds = len(progress.history)
    last_round = _bound_dp_budget_rounds(
        apply_privacy_restarts(sim, list_dp_noise_restarts(progress)), 2 * completed_rounds
    )
    next_checkpoint = find_next_checkpoint_round(completed_rounds, checkpoint_interval, last_round)
    if not checkpoint_interval or completed_rounds % checkpoint_interval:
        # The schedule of this call cannot have written the checkpoint.
        next_checkpoint = max(
            next_checkpoint, bound_next_checkpoint_round(completed_rounds, last_round)
        )
    elif next_checkpoint < bound_next_checkpoint_round(completed_rounds, last_round):
        log.warning(
            "%s stores no checkpoint schedule, so epsilon assumes that the interrupted call also"
            " saved every %s; with a longer interval that call may have computed more rounds",
            folder,
            format_count(checkpoint_interval, "round"),
        )
    return max(next_checkpoint, count_rounds_in_files(folder))


def detect_killed_run_and_warn(sim: Simulation, folder: Path) -> bool:
    """Return whether a differentially private run must account for an earlier, killed attempt.

    This holds if a marker file in `folder` shows that such an attempt ended before
    its first checkpoint, and this one will have other noise. Every call also
    logs a warning that states what the reported epsilon assumes about earlier attempts.
    """
    has_other_noise = has_secret_key(sim) or can_resume_with_new_noise(sim)
    if not ((folder / CHECKPOINT / KILLED).exists() and has_other_noise):
        log.warning(
            "%s has no checkpoint, so epsilon assumes that no other version of fedlocal, and no"
            " call with other arguments or code, has computed rounds of this run; if one has, add"
            " both epsilons",
            folder,
        )
        return False
    log.warning(
        "an earlier call ended in %s before its first checkpoint; epsilon assumes"
        " that it had the same data, method and privacy as this call",
        folder,
    )
    return True


def bound_rounds_without_checkpoint(sim: Simulation, folder: Path, checkpoint_interval: int) -> int:
    """Return the last round that an interrupted private run without a checkpoint may have reached.

    The bound assumes that the run saved every `checkpoint_interval` rounds, or on the default
    schedule.
    """
    intervals = checkpoint_interval, ceil(sim.rounds / DEFAULT_NUM_CHECKPOINTS)
    first_checkpoint = max(
        find_next_checkpoint_round(0, interval, sim.rounds) for interval in intervals
    )
    return max(first_checkpoint, count_rounds_in_files(folder))


def _bound_dp_budget_rounds(sim: Simulation, max_rounds: int) -> int:
    """Return the number of rounds for which the run's DP noise may have been calibrated.

    This is `sim.rounds`, extended up to `max_rounds` while further rounds fit the privacy budget.
    """
    account = sim.account
    rounds = sim.rounds
    if account is None or account.budget is None:
        return rounds
    while rounds < max_rounds and (account.of_rounds(rounds + 1) or 0.0) <= account.budget:
        rounds += 1
    return rounds
