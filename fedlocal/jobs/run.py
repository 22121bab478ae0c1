"""Execute one run in its folder, from the first round or its checkpoint, with its trackers."""

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

from omegaconf import OmegaConf

from fedlocal.builders.banner import print_run_banner, print_sweep_banner
from fedlocal.builders.job import Job
from fedlocal.data.lazy.prefetch import prefetch_worker_scope
from fedlocal.jobs.job_names import format_job_log_label
from fedlocal.jobs.provenance import create_origin
from fedlocal.jobs.resume import start_or_resume_job
from fedlocal.jobs.run_files import write_initial_files, write_run_results
from fedlocal.jobs.stored_settings import resolve_settings
from fedlocal.methods.simulation import get_scoring_settings
from fedlocal.migrations.rules import SPLIT_RULE
from fedlocal.report.disclosure import PUBLIC_SETS
from fedlocal.report.runs import read_rows
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.ranks.group import broadcast_from_rank_zero
from fedlocal.runs.callbacks import MetricsFile
from fedlocal.runs.callbacks.progress_checks import StaleTraceCheck
from fedlocal.runs.driver import drive_run
from fedlocal.runs.ranks import (
    broadcast_run_start,
    forward_setup_errors_to_ranks,
    receive_run_start,
)
from fedlocal.runs.results.result import Result
from fedlocal.runs.results.result_files import read_divergence_reason, refuse_other_files
from fedlocal.runs.results.run_result import attach_scoring_record
from fedlocal.runs.results.scoring_record import update_scoring_record
from fedlocal.runs.trainers import MethodTrainer, SlotTrainer
from fedlocal.runtime.distributed import has_multiple_ranks
from fedlocal.runtime.thread_count import auto_set_thread_count
from fedlocal.settings.compose import ComposedConfig, build_config_for_trackers, compose_overrides
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.known_keys import Role, has_role
from fedlocal.settings.option_files import OptionFiles
from fedlocal.settings.overrides import format_override_value, select_value
from fedlocal.settings.unused_settings import fill_step_counts
from fedlocal.tracking import Tracking
from fedlocal.tracking.tracker import (
    CONFIG_LABEL,
    FULL_NAME,
    load_tracker_name,
    restrict_config,
    shorten_name,
)
from fedlocal.utils.checks import MethodError, RankError
from fedlocal.utils.deviations import accept
from fedlocal.utils.files.folder_lock import lock_folder
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.files.run_layout import (
    CHECKPOINT,
    METRICS_CSV,
    ORIGIN,
    PUBLIC_TEMPLATE,
    RUN_FILES,
    UPDATE_PREFIX,
)
from fedlocal.utils.files.writing import delete_folder, remove_interrupted_writes
from fedlocal.utils.flat_config import is_non_cpu_device_setting
from fedlocal.utils.machine.device import use_cudnn_determinism
from fedlocal.utils.machine.interrupt import WARNING_SECONDS, Interrupted, defer_signals
from fedlocal.utils.machine.systems import quote_argument
from fedlocal.utils.run_warnings import silence_warnings

# A finished run keeps a checkpoint below this many bytes by default.
MAX_KEPT_CHECKPOINT_BYTES = 50_000_000
# Errors of the file system, which are reported without a traceback.
UNWRITABLE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO)
LABEL_KEY, OPTIONS_KEY = "config_label", "options"

# Keys in which the repetitions of one configuration differ.
_REPEAT_KEYS = ("seed", "dataset.fold", "privacy.seed")


class FolderUnwritable(ConfigError):
    """A run's folder cannot be written. The error of the file system is its `__cause__`."""


def describe_unwritable_folder(folder: Path, error: BaseException | None) -> str:
    """Return why a run's folder cannot be written; "" if the error has another cause."""
    if not isinstance(error, OSError) or (error.errno not in UNWRITABLE_ERRNOS and folder.exists()):
        return ""
    reason = os.strerror(error.errno or 0) if folder.exists() else "it has been removed"
    return f"{folder} cannot be written: {reason}"


def describe_composition(composed: ComposedConfig) -> dict[str, Any]:
    """Return the metadata that a job has before it loads stored settings and is built."""
    return {LABEL_KEY: format_config_label(composed), OPTIONS_KEY: composed.notes.options}


def format_config_label(job: ComposedConfig) -> str:
    """Return a job's method, other options and values that are no defaults; "" without a tracker.

    The label depends only on the settings before the build, with the seed and the fold set to 0.
    """
    if select_value(job.cfg, "tracking._target_") == "fedlocal.tracking.NoTracker":
        return ""
    cfg = deepcopy(job.cfg)
    for key in _REPEAT_KEYS:
        if select_value(cfg, key) is not None:
            OmegaConf.update(cfg, key, 0)
    with silence_warnings():
        usual = compose_overrides([]).choices | {"strategy": None}
        chosen = {
            group: f"{group}={name}"
            for group, name in sorted(job.choices.items(), key=lambda one: one[0] != "strategy")
            if group not in ("experiment", "tracking") and "@" not in group
            if OptionFiles().has_file(f"{group}/{name}")
        }
        defaults = compose_overrides([*chosen.values()]).cfg
    if not OmegaConf.is_interpolation(cfg, "rounds"):
        # Stated rounds imply it.
        defaults.stop_at_steps = bool(defaults.stop_at_steps)
    parts = [line for group, line in chosen.items() if job.choices[group] != usual.get(group)]
    # A value that follows from an earlier one needs no mention.
    for key, value in resolve_settings(cfg, 1).items():
        is_neutral = has_role(key, Role.NEUTRAL) or is_non_cpu_device_setting(key, value)
        if is_neutral or key in (*_REPEAT_KEYS, "name", "partition"):
            continue
        if select_value(defaults, key) != value:
            parts.append(f"{key}={format_override_value(value)}")
            OmegaConf.update(defaults, key, value, merge=False, force_add=True)
    return shorten_name(" ".join(parts))


def run_job(
    job: Job,
    folder: Path,
    metadata: dict[str, Any],
    sweep: str | None,
    pending_signals: Sequence[int] = (),
) -> list[Row]:
    """Train a job and write its results to `folder`; return one row of metrics per round.

    A finished run keeps its results. A run with a checkpoint is resumed, with results that are
    bitwise identical to those of an uninterrupted run.

    Args:
        job: The job; its trackers receive every new row and the summary, besides the files.
        folder: Existing folder; receives origin.json, metrics.csv, partition.npz, ledger.npz,
            model.safetensors or adapter/, summary.json, and curves.png if it is no job of a sweep.
        metadata: Name, overrides, choices and config, copied into the summary; and the entries
            of `describe_composition`.
        sweep: Name of the sweep that the job belongs to, if any.
        pending_signals: A list to which a handler appends OS signals. The run stops after the round
            in which one appears.

    Raises:
        ConfigError: The folder holds another run.
        Interrupted: A signal arrived; the run has a checkpoint, or is a finished job of a sweep.
    """
    with (
        _lock_run_folder(folder),
        use_cudnn_determinism(job.deterministic),
        accept(*job.accepted),
        prefetch_worker_scope(),
    ):
        return _run_locked_job(job, folder, metadata, sweep, pending_signals)


@contextmanager
def _lock_run_folder(folder: Path) -> Iterator[None]:
    """Hold the lock of a run's folder in a block, and convert expected failures to ConfigError.

    Temporary files that a killed process has left in the folder are removed first.

    Raises:
        ConfigError: Another process uses the folder, a file in it is damaged, it cannot be written
            any more, or a hook of the user's method breaks a rule.
    """
    try:
        with lock_folder(folder):
            remove_interrupted_writes(folder)
            yield
    except (BlockingIOError, FileRefused, MethodError) as error:
        raise ConfigError(str(error)) from error
    except OSError as error:
        if not (problem := describe_unwritable_folder(folder, error)):
            raise
        raise FolderUnwritable(
            f"{problem}. Fix this, then continue from the last checkpoint with fedlocal"
            f" {quote_argument(f'resume={folder}')}"
        ) from error


def _run_locked_job(
    job: Job,
    folder: Path,
    metadata: dict[str, Any],
    sweep_name: str | None,
    pending_signals: Sequence[int],
) -> list[Row]:
    """Do the work of `run_job` in a folder that the caller has locked."""
    label, options = metadata.get(LABEL_KEY, ""), metadata.get(OPTIONS_KEY)
    metadata = {key: one for key, one in metadata.items() if key not in (LABEL_KEY, OPTIONS_KEY)}
    origin = create_origin(metadata["overrides"], metadata["config"], options)
    if job.has_stored_partition:
        origin = origin._replace(superseded_rules=[SPLIT_RULE])
        metadata = metadata | {"superseded_rules": origin.superseded_rules}
    metadata = metadata | {"used": fill_step_counts(metadata["used"], job.simulation)}
    if job.public_sets is not None:
        metadata[PUBLIC_SETS] = [*job.public_sets]
    auto_set_thread_count(job.simulation)
    with forward_setup_errors_to_ranks(job.simulation):
        if not (folder / ORIGIN).exists():
            # A refusal may have left the draft, which is never replaced.
            refuse_other_files(folder, [one for one in RUN_FILES if one != PUBLIC_TEMPLATE], ORIGIN)
        run, record = start_or_resume_job(folder, job, origin, metadata["used"])
    if has_multiple_ranks(job.simulation):
        broadcast_run_start(run, job.callbacks, result_on_all_ranks=False)
    if run is None:
        remove_checkpoint_unless_kept(job, folder)
        return read_rows(folder)
    assert isinstance(run.trainer, SlotTrainer | MethodTrainer)
    job = replace(job, simulation=run.trainer.sim)

    is_single_run = sweep_name is None
    if is_single_run:
        print_run_banner(job, metadata)
        if run.progress.history:
            print(f"resuming after round {len(run.progress.history)}")
    else:
        print_sweep_banner(job)
    write_initial_files(job, origin, record, folder, is_single_run)
    scoring = update_scoring_record(
        folder, get_scoring_settings(job.simulation), len(run.progress.history)
    )

    # A resumed run keeps the name that it began with, also if it is resumed without its sweep.
    stored_name = load_tracker_name(folder) if run.progress.history else None
    name = stored_name or format_job_log_label(folder, metadata, sweep_name)
    # A user's variable of the same name wins.
    config = {CONFIG_LABEL: label, FULL_NAME: metadata["name"]}
    config |= build_config_for_trackers(metadata)
    name = shorten_name(metadata["name"] if config.get("name") else name)
    tracking = Tracking(
        job.trackers,
        folder,
        restrict_config(config, job.public_sets),
        name,
        sweep_name and shorten_name(sweep_name),
    )

    def save_result(result: Result) -> None:
        attach_scoring_record(result, scoring)
        tracking.summary = write_run_results(job, result, origin, metadata, folder, is_single_run)

    drive_run(
        run,
        job.callbacks,
        folder=folder,
        checkpointing=job.checkpoint,
        recorders=[MetricsFile(folder / METRICS_CSV), tracking],
        save_result=save_result,
        pending_signals=pending_signals,
        progress_label=format_job_log_label(folder, metadata, sweep_name),
        estimates_duration=is_single_run,
    )
    remove_checkpoint_unless_kept(job, folder)
    if pending_signals and sweep_name is not None:
        # The signal arrived after the last round; the sweep must still end.
        raise Interrupted("after its last round", folder, pending_signals[0])
    return run.progress.history


def check_torchrun_runtime(job: Job) -> None:
    """Raise ConfigError if a job that torchrun started does not use the distributed runtime."""
    if not has_multiple_ranks(job.simulation):
        raise ConfigError(
            "torchrun started several processes; they need runtime=distributed, with which a"
            " resumed run must have begun"
        )


def run_follower_rank(job: Job, warning_seconds: float = WARNING_SECONDS) -> None:
    """Run a job on a rank other than 0; rank 0 writes all files and sends the initial state.

    `warning_seconds` is the time from a scheduler's signal to the end of the job.

    Raises:
        ConfigError: The run has one process, or rank 0 cannot start it.
        Interrupted: A signal arrived on some rank, and rank 0 has ended.
    """
    check_torchrun_runtime(job)
    auto_set_thread_count(job.simulation)
    # Every process must leave tracing at the same moment.
    checks = [each for each in job.callbacks if isinstance(each, StaleTraceCheck)]
    with (
        use_cudnn_determinism(job.deterministic),
        accept(*job.accepted),
        prefetch_worker_scope(),
        defer_signals(warning_seconds=warning_seconds) as pending_signals,
    ):
        try:
            run = receive_run_start(job.strategy_simulation, checks, result_on_all_ranks=False)
        except ValueError as error:
            raise ConfigError(str(error)) from error
        try:
            if run is not None:
                drive_run(run, checks, pending_signals=pending_signals, warn_of_problems=False)
        except Interrupted:
            # A launcher may kill rank 0, which still saves and requeues, once another rank exits.
            with suppress(RankError):
                broadcast_from_rank_zero(None)
            raise


def remove_checkpoint_unless_kept(job: Job, folder: Path) -> None:
    """Delete the checkpoint of a finished run, unless `checkpoint.keep` says to keep it.

    If that is unset, a checkpoint below `MAX_KEPT_CHECKPOINT_BYTES` is kept, unless the run uses
    differential privacy or has diverged.
    """
    keep = job.checkpoint.keep
    if keep is None and job.simulation.account is None and not read_divergence_reason(folder):
        paths = (folder / CHECKPOINT).glob("*")
        sizes = [path.stat().st_size for path in paths if not path.name.startswith(UPDATE_PREFIX)]
        keep = sum(sizes) < MAX_KEPT_CHECKPOINT_BYTES
    if not keep:
        delete_folder(folder / CHECKPOINT)
