"""Resume a private run that cannot repeat its interrupted rounds exactly."""

import logging
from collections.abc import Collection, Iterator
from dataclasses import replace
from math import ceil
from pathlib import Path

from fedlocal.config.baselines import override_key
from fedlocal.config.build import Job
from fedlocal.config.errors import ConfigError
from fedlocal.jobs.provenance import (
    TARGET,
    Origin,
    check_same,
    is_upgrade,
    load_origin,
    other_settings,
    same_part,
)
from fedlocal.rounds.privacy.checks import is_on_nodes, why_not_resumed
from fedlocal.rounds.privacy.restarts import RESTARTS, Restart, can_restart, restarted
from fedlocal.rounds.run_loop import Progress, initial_progress
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.lost_rounds import (
    latest_next_checkpoint,
    next_checkpoint,
    rounds_in_files,
    rounds_in_table,
)
from fedlocal.runs.checkpoints.private_resume import restart, restarts_of
from fedlocal.runs.local_run import CHECKPOINTS
from fedlocal.tracking.tensorboard import last_logged_round
from fedlocal.utils.reading import read_json
from fedlocal.utils.run_layout import CHECKPOINT, ORIGIN, SUMMARY
from fedlocal.utils.source_code import identify_code

log = logging.getLogger(__name__)

# The target of privacy=none.
NOTHING = "fedlocal.config.components.nothing"


def first_progress(folder: Path, job: Job, origin: Origin, unread: Collection[str]) -> Progress:
    """Return the progress of a run without a checkpoint.

    A private run may have computed rounds before its first checkpoint was due. A run with its seed
    would draw the same noise, so after an upgrade it must be that run. The settings that are
    `unread` may differ.

    Raises:
        ConfigError: These rounds cannot be accounted for.
    """
    progress = initial_progress(job.simulation)
    if not (folder / ORIGIN).is_file() or not _is_private(before := load_origin(folder)):
        return progress
    if is_upgrade(before, origin) and before.config["seed"] == origin.config["seed"]:
        check_same(folder, before, origin, job.checkpoint.strict, unread)
    elif other_settings(before, origin, unread):
        log.warning(
            "%s held a private run with other settings; epsilon assumes that no result of that run"
            " is published, and does not include its rounds",
            folder,
        )
        return progress
    version = before.versions["fedlocal"] if is_upgrade(before, origin) else identify_code()
    return charged_progress(folder, job, before, origin, progress, version)


def _is_private(origin: Origin) -> bool:
    privacy = origin.config.get("privacy")
    return bool(privacy) and not same_part("privacy", privacy.get(TARGET, ""), NOTHING)


def charged_progress(
    folder: Path, job: Job, before: Origin, now: Origin, progress: Progress, version: str
) -> Progress:
    """Return the progress with the privacy cost of the rounds that are computed twice.

    Args:
        folder: Folder of the run.
        job: The job that resumes it.
        before: Origin of the interrupted command.
        now: Origin of the job.
        progress: Progress of the checkpoint.
        version: Code of fedlocal that computed the rounds after the checkpoint; see
            `identify_code`.

    Raises:
        ConfigError: The rounds cannot be accounted for.
    """
    sim, present = job.simulation, identify_code()
    if sim.account is None or (version == present and not is_on_nodes(sim)):
        return progress
    if reason := why_not_resumed(sim, version, present, can_restart(sim)):
        raise ConfigError(f"{folder}: {reason}")
    try:
        until = max(_bounds(folder, sim, before, now, progress))
        return restart(sim, progress, until, folder / CHECKPOINT)
    except ValueError as error:
        raise ConfigError(f"{folder}: {error}") from error


def _bounds(
    folder: Path, sim: Simulation, before: Origin, now: Origin, progress: Progress
) -> Iterator[int]:
    """Yield, for each earlier command in the folder, the last round that it may have reached.

    A command that passed a checkpoint would have replaced the present one.
    """
    done, rows, restarts = len(progress.history), rounds_in_table(folder), restarts_of(progress)
    last = stored = before.config["rounds"]
    if all(before.config[key] == now.config[key] for key in ("rounds", "goal")):
        # A budget may have ended it earlier.
        last = restarted(sim, restarts).rounds
    yield rounds_in_files(folder)
    if is_on_nodes(sim):
        # The server saves every round, whatever `checkpoint.every` says.
        yield next_checkpoint(max(done, rows), 1, last)
        return
    every = before.config["checkpoint"]["every"]
    yield next_checkpoint(done, every, last)
    longest = restarted(replace(sim, rounds=max(stored, _first_length(before))), restarts).rounds
    for earlier in _earlier_intervals(before):
        yield next_checkpoint(done, earlier, longest)
    if rows > done > 0 and (every == 0 or done % every):
        # The last command did not save this round, so one with an unknown schedule did.
        yield latest_next_checkpoint(done, longest)
    if (logged := last_logged_round(folder)) > rows:
        # An earlier command logged them, and may have been in the next round.
        yield next_checkpoint(logged, 1, longest)


def _first_length(origin: Origin) -> int:
    """Return the rounds of the run's first command, which `privacy.rounds` keeps."""
    is_given = "privacy.rounds" in map(override_key, origin.overrides)
    return (not is_given and origin.config["privacy"].get("rounds")) or origin.config["rounds"]


def _earlier_intervals(origin: Origin) -> list[int]:
    """Return the values of `checkpoint.every` that commands before the last one may have had.

    `resume=` appends its overrides to those of the command before.
    """
    texts = [one for one in origin.overrides if override_key(one) == "checkpoint.every"]
    given = [int(text) for one in texts if (text := one.partition("=")[2]).isdecimal()]
    if (first := _first_length(origin)) == origin.config["rounds"]:
        return given[:-1]
    return [*given, ceil(first / CHECKPOINTS)]


def as_finished(folder: Path, job: Job) -> Simulation:
    """Return the run with its restarts in the summary; their privacy cost may shorten it."""
    if job.simulation.account is None:
        return job.simulation
    report = read_json(folder / SUMMARY).get("privacy") or {}
    return restarted(job.simulation, [Restart(**each) for each in report.get(RESTARTS, ())])
