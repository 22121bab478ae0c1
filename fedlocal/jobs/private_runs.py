"""Bound the rounds that an interrupted private job may have computed, for privacy accounting."""

from collections.abc import Iterator
from dataclasses import replace
from math import ceil
from pathlib import Path

from fedlocal.config.job import Job
from fedlocal.config.overrides import override_key
from fedlocal.jobs.provenance import Origin
from fedlocal.methods.simulation import AnySimulation
from fedlocal.migrations import read_stored
from fedlocal.rounds.privacy.restarts import (
    RESTARTS,
    Restart,
    apply_privacy_restarts,
    runs_on_flower_nodes,
)
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import DEFAULT_NUM_CHECKPOINTS
from fedlocal.runs.checkpoints.private_resume import (
    bound_next_checkpoint_round,
    count_rounds_in_files,
    count_rounds_in_metrics,
    find_next_checkpoint_round,
    list_dp_noise_restarts,
)
from fedlocal.tracking.tensorboard import read_last_logged_round
from fedlocal.utils.files.run_layout import SUMMARY


def iter_last_round_estimates(
    folder: Path,
    sim: Simulation,
    previous_origin: Origin,
    current_origin: Origin,
    progress: Progress,
) -> Iterator[int]:
    """Yield estimates of the last round that an interrupted DP run may have computed.

    Their maximum is the upper bound that privacy accounting uses. They come from the run's logs and
    checkpoint intervals: an attempt that had passed its next checkpoint would have saved it. The
    origins are those of the interrupted and the present command; `progress` is the checkpoint's.
    """
    saved_rounds = len(progress.history)
    metric_rounds = count_rounds_in_metrics(folder)
    restarts = list_dp_noise_restarts(progress)
    configured_rounds = previous_origin.config["rounds"]
    last_round = configured_rounds
    if all(previous_origin.config[key] == current_origin.config[key] for key in ("rounds", "goal")):
        # The privacy budget may have ended the run earlier.
        last_round = apply_privacy_restarts(sim, restarts).rounds
    yield count_rounds_in_files(folder)
    if runs_on_flower_nodes(sim):
        # The server saves every round, whatever `checkpoint.every` says.
        yield find_next_checkpoint_round(max(saved_rounds, metric_rounds), 1, last_round)
        return
    every = previous_origin.config["checkpoint"]["every"]
    yield find_next_checkpoint_round(saved_rounds, every, last_round)
    most_requested = max(configured_rounds, _get_original_rounds(previous_origin))
    max_rounds = apply_privacy_restarts(replace(sim, rounds=most_requested), restarts).rounds
    for interval in _list_past_checkpoint_intervals(previous_origin):
        yield find_next_checkpoint_round(saved_rounds, interval, max_rounds)
    if metric_rounds > saved_rounds > 0 and (every == 0 or saved_rounds % every):
        # The last command did not save this round, so a command with an unknown schedule did.
        yield bound_next_checkpoint_round(saved_rounds, max_rounds)
    if (logged := read_last_logged_round(folder)) > metric_rounds:
        # An earlier command logged these rounds, and may have been in the next round.
        yield find_next_checkpoint_round(logged, 1, max_rounds)


def _get_original_rounds(origin: Origin) -> int:
    """Return the number of rounds that a DP run was first started with, before any extension.

    The stored `privacy.rounds` keeps it. If that is unset or overridden, `rounds` is returned.
    """
    is_given = "privacy.rounds" in map(override_key, origin.overrides)
    return (not is_given and origin.config["privacy"].get("rounds")) or origin.config["rounds"]


def _list_past_checkpoint_intervals(origin: Origin) -> list[int]:
    """Return the checkpoint intervals, in rounds, that a run may have had before its last resume.

    They are read from its stored overrides, to which every resume appends. If the run's length has
    changed, the default interval of its original length is included.
    """
    texts = [one for one in origin.overrides if override_key(one) == "checkpoint.every"]
    intervals = [int(text) for one in texts if (text := one.partition("=")[2]).isdecimal()]
    if (original_rounds := _get_original_rounds(origin)) == origin.config["rounds"]:
        return intervals[:-1]
    return [*intervals, ceil(original_rounds / DEFAULT_NUM_CHECKPOINTS)]


def add_privacy_cost_of_restarts(folder: Path, job: Job) -> AnySimulation:
    """Return the job's simulation with the privacy cost of a finished run's restarts added.

    The restarts are read from summary.json in `folder`, and may reduce the rounds that the budget
    allows. A simulation without differential privacy is returned unchanged.
    """
    if job.simulation.account is None:
        return job.simulation
    report = read_stored("summary", folder / SUMMARY).get("privacy") or {}
    return apply_privacy_restarts(
        job.strategy_simulation, [Restart(**each) for each in report.get(RESTARTS, ())]
    )
