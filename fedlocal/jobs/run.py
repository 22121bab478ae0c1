"""Execute one run in its folder, from the first round or from its checkpoint."""

import errno
import os
import shlex
import shutil
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from fedlocal.config.build import Job
from fedlocal.config.compose import name_choices
from fedlocal.config.errors import ConfigError
from fedlocal.config.partitions_used import digest, load_npz
from fedlocal.config.run_banner import print_first_lines, print_sweep_lines
from fedlocal.config.unused_settings import with_lengths
from fedlocal.jobs.job_names import line_name
from fedlocal.jobs.private_runs import as_finished, charged_progress, first_progress
from fedlocal.jobs.provenance import Origin, check_same, load_origin, origin_of, save_origin
from fedlocal.jobs.run_files import DATA, write_data, write_outcome
from fedlocal.report.runs import read_rows
from fedlocal.rounds.extensions.guard import guard_of
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.run_loop import Progress, add_new_columns, has_all_rounds, run
from fedlocal.runs.callbacks import Callbacks, Checkpoints, MetricsFile, StopAtSignal
from fedlocal.runs.callbacks.progress_bar import progress_display
from fedlocal.runs.callbacks.progress_checks import (
    ChangeCheck,
    Duration,
    progress_checks,
    snapshot_keepers,
)
from fedlocal.runs.checkpoints.changed_draws import changed_draws
from fedlocal.runs.checkpoints.checkpoint import copy_progress, has_checkpoint, load_checkpoint
from fedlocal.runs.checkpoints.fingerprint import has_same_settings, identity_of
from fedlocal.runs.checkpoints.legacy_behavior import (
    record_legacy_behavior,
    restore_legacy_behavior,
)
from fedlocal.runs.checkpoints.private_resume import as_resumed
from fedlocal.runs.results.result_files import read_divergence
from fedlocal.runs.results.run_result import result_of
from fedlocal.runtime.distributed import Distributed, from_first
from fedlocal.runtime.thread_count import choose_threads
from fedlocal.tracking import Tracking
from fedlocal.utils.atomic import remove_drafts, write_atomically
from fedlocal.utils.determinism import cudnn_mode
from fedlocal.utils.escaping import visible
from fedlocal.utils.folder_lock import lock_folder
from fedlocal.utils.interrupt import Interrupted
from fedlocal.utils.plurals import count_of
from fedlocal.utils.reading import FileRefused, read_json
from fedlocal.utils.run_layout import (
    CHECKPOINT,
    CHECKSUMS,
    ERROR,
    METRICS_CSV,
    PARTITION,
    PUBLIC_TEMPLATE,
    SUMMARY,
)

# Bytes of a checkpoint that a finished run keeps by default.
SMALL = 50_000_000
# Errors of a disk and not of a program.
UNWRITABLE = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO)


def run_job(
    job: Job, folder: Path, about: dict[str, Any], sweep: str | None, held: Sequence[int] = ()
) -> list[Row]:
    """Run the job and write its folder; return the rows of its metrics.

    The folder of a finished run stays as it is; one with a checkpoint is resumed from it, with the
    same bits as an uninterrupted run.

    Args:
        job: The job; its trackers receive every new row and the summary, besides the files.
        folder: Existing folder; receives origin.json, metrics.csv, partition.npz, ledger.npz,
            model.safetensors or adapter/, summary.json, and curves.png if it is no job of a sweep.
        about: Name, overrides, choices and config, copied into the summary.
        sweep: Name of the sweep that the job belongs to, if any.
        held: Deferred signals; the run ends after the round in which it finds one.

    Raises:
        ConfigError: The folder holds another run.
        Interrupted: A signal arrived; the run has a checkpoint, or is a finished job of a sweep.
    """
    with _alone_in(folder), cudnn_mode(job.deterministic):
        return _run(job, folder, about, sweep, held)


@contextmanager
def _alone_in(folder: Path) -> Iterator[None]:
    """Lock the folder, and remove the temporary files of a process that was killed in it.

    Raises:
        ConfigError: Another process uses the folder, a file in it is damaged, or it cannot be
            written any more.
    """
    try:
        with lock_folder(folder):
            remove_drafts(folder)
            yield
    except (BlockingIOError, FileRefused) as error:
        raise ConfigError(str(error)) from error
    except OSError as error:
        if error.errno not in UNWRITABLE and folder.exists():
            raise
        reason = os.strerror(error.errno or 0) if folder.exists() else "it has been removed"
        raise ConfigError(
            f"{folder} cannot be written: {reason}. Fix this, then continue from the last"
            f" checkpoint with fedlocal {shlex.quote(f'resume={folder}')}"
        ) from error


def _run(
    job: Job, folder: Path, about: dict[str, Any], sweep: str | None, held: Sequence[int]
) -> list[Row]:
    origin = origin_of(about["overrides"], about["config"])
    about = about | {"used": with_lengths(about["used"], job.simulation)}
    choose_threads(job.simulation)
    progress = resumable_progress(folder, job, origin, about["used"])
    if isinstance(job.simulation.runtime, Distributed):
        progress = _of_first_rank(job.simulation.runtime, progress, job.simulation.start.device)
    if progress is None:
        remove_checkpoint(job, folder)
        return read_rows(folder)
    job = replace(job, simulation=as_resumed(job.simulation, progress))
    if sweep is None:
        print_first_lines(job, about)
        if progress.history:
            print(f"resuming after round {len(progress.history)}")
    else:
        print_sweep_lines(job)
    # The files of the run change from here on; a run that is extended is no longer finished.
    for name in (SUMMARY, CHECKSUMS, ERROR):
        (folder / name).unlink(missing_ok=True)
    save_origin(folder, origin)
    write_data(job, folder)
    if job.template:
        write_atomically(folder / PUBLIC_TEMPLATE, job.template)
        if sweep is None:
            print(
                f"{visible(str(folder / PUBLIC_TEMPLATE))} lists the columns: fill in what is"
                " publicly known about them, and pass the file as dataset.preparation"
            )
    tracking = Tracking(job.trackers, folder, name_choices(about), about["name"], sweep)
    followers = [
        MetricsFile(folder / METRICS_CSV),
        tracking,
        progress_display(line_name(folder, about, sweep)),
        *progress_checks(guard_of(job.simulation).loss),
        *([Duration(job.simulation.evaluate)] if sweep is None else []),
        *job.callbacks,
        # After all others: a kill in between repeats a round in trackers.
        Checkpoints(folder / CHECKPOINT, job.checkpoint, job.simulation, held),
        StopAtSignal(held, folder),
    ]
    with Callbacks(job.simulation, progress, followers) as callbacks:
        # Its server state would stay in memory until the end.
        del progress
        release = not snapshot_keepers(job.callbacks)
        progress = run(job.simulation, callbacks.progress, callbacks.after_round, release)
        result = result_of(job.simulation, progress)
        tracking.summary = write_outcome(job, result, origin, about, folder, sweep is None)
    remove_checkpoint(job, folder)
    if held and sweep is not None:
        # The signal arrived after the last round; the sweep must still end.
        raise Interrupted("after its last round", folder, held[0])
    return progress.history


def run_without_files(job: Job) -> None:
    """Take part in a multi-process run; rank 0 owns the folder and sends the starting point."""
    if not isinstance(job.simulation.runtime, Distributed):
        raise ConfigError("torchrun started several processes; they need runtime=distributed")
    choose_threads(job.simulation)
    progress = _of_first_rank(job.simulation.runtime, None, job.simulation.start.device)
    if progress is not None:
        job = replace(job, simulation=as_resumed(job.simulation, progress))
        # Every process must leave tracing at the same moment.
        checks = [each for each in job.callbacks if isinstance(each, ChangeCheck)]
        with (
            cudnn_mode(job.deterministic),
            Callbacks(job.simulation, progress, checks) as callbacks,
        ):
            run(job.simulation, progress, callbacks.after_round)


def _of_first_rank(
    runtime: Distributed, progress: Progress | None, device: torch.device
) -> Progress | None:
    """Return the progress of rank 0 on this process's device, which may be another GPU."""
    if device.type == "cpu":
        return from_first(runtime, progress)
    received = from_first(runtime, progress and copy_progress(progress, torch.device("cpu")))
    return received and copy_progress(received, device)


def resumable_progress(
    folder: Path, job: Job, origin: Origin, unread: Collection[str] = ()
) -> Progress | None:
    """Return the progress of the run in this folder; None if it is finished.

    The settings that are `unread` may differ.

    Raises:
        ConfigError: It holds another run, or a finished one that cannot be extended.
    """
    finished = (folder / SUMMARY).exists()
    if not finished and not has_checkpoint(folder / CHECKPOINT):
        return first_progress(folder, job, origin, unread)
    # Checked first: other code may be unable to read the checkpoint.
    before = load_origin(folder)
    check_same(folder, before, origin, job.checkpoint.strict, unread)
    rows = read_rows(folder) if finished else []
    # Judged by the rows: a kept checkpoint may be older than the last round.
    if finished and (read_divergence(folder) or has_all_rounds(as_finished(folder, job), rows)):
        _check_data(folder, job)
        return None
    saved = load_checkpoint(folder / CHECKPOINT, job.simulation.start.device)
    if saved is None:
        raise ConfigError(
            f"{folder} holds this run, finished after {count_of(len(rows), 'round')}, and no"
            " checkpoint to resume from; checkpoint.keep=true would have kept the checkpoint"
        )
    saved = record_legacy_behavior(job.simulation, saved)
    job = replace(job, simulation=restore_legacy_behavior(job.simulation, saved.progress.state))
    now = identity_of(job.simulation, saved.identity)
    difference = saved.identity.difference(now)
    if not saved.identity.data and digest(load_npz(folder / PARTITION)) != digest(job.partition):
        difference = "the partition"
    if difference:
        other = saved.identity.version != now.version
        reader = f", or fedlocal {saved.identity.version} read it differently" if other else ""
        if other and job.preparation is not None:
            reader += f" (now {'; '.join(job.preparation.lines()[:2])})"
        raise ConfigError(
            f"{folder} holds another run: settings and code are the same, and {difference} differ;"
            f" an input file has changed{reader}. Restore that file, or run in another folder"
        )
    progress = add_new_columns(job.simulation, saved.progress)
    progress = charged_progress(folder, job, before, origin, progress, saved.identity.version)
    if saved.identity.version != now.version:
        unknown = ""
        if not saved.identity.data:
            unknown = "; whether both versions read the same examples is unknown"
        elif not has_same_settings(saved.identity, job.simulation):
            unknown = "; files that the model reads, if any, cannot be shown to be unchanged"
        print(
            f"fedlocal: {visible(str(folder))} was started with fedlocal {saved.identity.version}"
            " and is resumed with"
            f" {now.version}{unknown}{changed_draws(saved.identity, job.simulation)}",
            file=sys.stderr,
        )
    if saved.identity.threads != now.threads:
        # The rounding of some products depends on it.
        torch.set_num_threads(saved.identity.threads)
    return progress


def _check_data(folder: Path, job: Job) -> None:
    """Raise ConfigError if the finished run in a folder says that it had other examples."""
    before = read_json(folder / SUMMARY).get(DATA)
    if before is not None and job.digest is not None and before != job.digest():
        raise ConfigError(
            f"{folder} holds a run on other data: an input file has changed."
            " Restore that file, or run in another folder"
        )


def remove_checkpoint(job: Job, folder: Path) -> None:
    """Remove the checkpoint of a finished run, unless it is kept.

    By default a small checkpoint is kept, unless the run is private or cannot be resumed.
    """
    keep = job.checkpoint.keep
    if keep is None and job.simulation.account is None and not read_divergence(folder):
        keep = sum(path.stat().st_size for path in (folder / CHECKPOINT).glob("*")) < SMALL
    if not keep:
        shutil.rmtree(folder / CHECKPOINT, ignore_errors=True)
