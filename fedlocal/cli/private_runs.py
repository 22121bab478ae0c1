"""Resumes the folder of a private run that another version of fedlocal began."""

from collections.abc import Collection
from pathlib import Path

from fedlocal.api.local_run import CHECKPOINT
from fedlocal.cli.provenance import (
    FILE,
    TARGET,
    Origin,
    check_same,
    is_upgrade,
    load_origin,
    same_part,
)
from fedlocal.config.build import Job
from fedlocal.config.errors import ConfigError
from fedlocal.rounds.checkpoints.private_resume import next_checkpoint, restart, restarts_of
from fedlocal.rounds.privacy.refusals import why_not_resumed
from fedlocal.rounds.privacy.restarts import RESTARTS, Restart, can_restart, restarted
from fedlocal.rounds.results.result_files import SUMMARY
from fedlocal.rounds.run_loop import Progress, initial_progress
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.reading import read_json

# The target of privacy=none.
NOTHING = "fedlocal.config.nothing.nothing"


def check_resumable(folder: Path, job: Job, before: str, now: str) -> None:
    """Raise ConfigError if version `now` cannot resume a private run that `before` began."""
    if reason := why_not_resumed(job.simulation, before, now, can_restart(job.simulation)):
        raise ConfigError(f"{folder}: {reason}")


def first_progress(folder: Path, job: Job, origin: Origin, unread: Collection[str]) -> Progress:
    """Return the progress of a run without a checkpoint.

    A private run of another version may have computed rounds before its first checkpoint was due.
    A run with its seed would draw the same noise, so it must be that run, and is charged for them.
    The settings that are `unread` may differ.

    Raises:
        ConfigError: These rounds cannot be accounted for.
    """
    progress = initial_progress(job.simulation)
    if not (folder / FILE).is_file():
        return progress
    before = load_origin(folder)
    same_seed = before.config["seed"] == origin.config["seed"]
    if not (is_upgrade(before, origin) and same_seed and _is_private(before)):
        return progress
    check_same(folder, before, origin, job.checkpoint.strict, unread)
    if job.simulation.account is None:
        return progress
    check_resumable(folder, job, before.versions["fedlocal"], origin.versions["fedlocal"])
    return restarted_progress(folder, job, before, origin, progress)


def _is_private(origin: Origin) -> bool:
    privacy = origin.config.get("privacy")
    return bool(privacy) and not same_part("privacy", privacy.get(TARGET, ""), NOTHING)


def restarted_progress(
    folder: Path, job: Job, before: Origin, now: Origin, progress: Progress
) -> Progress:
    """Return the progress with the charge for the rounds up to the checkpoint that was due.

    Args:
        folder: Folder of the run.
        job: The job that resumes it.
        before: Origin of the interrupted process, whose length and checkpoints count.
        now: Origin of the job.
        progress: Progress of the checkpoint.

    Raises:
        ConfigError: The rounds cannot be accounted for.
    """
    last = before.config["rounds"]
    if all(before.config[key] == now.config[key] for key in ("rounds", "goal")):
        # A budget may have ended it earlier.
        last = restarted(job.simulation, restarts_of(progress)).rounds
    due = next_checkpoint(len(progress.history), before.config["checkpoint"]["every"], last)
    try:
        return restart(job.simulation, progress, max(due, _rows_in(folder)), folder / CHECKPOINT)
    except ValueError as error:
        raise ConfigError(f"{folder}: {error}") from error


def as_finished(folder: Path, job: Job) -> Simulation:
    """Return the run with the restarts in its summary, whose charge may have shortened it."""
    if job.simulation.account is None:
        return job.simulation
    report = read_json(folder / SUMMARY).get("privacy") or {}
    return restarted(job.simulation, [Restart(**each) for each in report.get(RESTARTS, ())])


def _rows_in(folder: Path) -> int:
    """Return the number of rounds in metrics.csv, whose last row may be incomplete."""
    table = folder / "metrics.csv"
    return len(table.read_bytes().splitlines()[1:]) if table.is_file() else 0
