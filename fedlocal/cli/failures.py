"""Report errors that end a command or a sweep job, with one line and an exit code each."""

import logging
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hydra.types import RunMode

from fedlocal.cli.tracebacks import print_traceback
from fedlocal.config.errors import ConfigError, format_error_line
from fedlocal.jobs.job_names import format_varying_settings
from fedlocal.utils.busy_files import delete_file, delete_folder
from fedlocal.utils.deviations import DeviationRefused
from fedlocal.utils.errors import HookError
from fedlocal.utils.escaping import escape_control_characters
from fedlocal.utils.folder_lock import is_folder_locked
from fedlocal.utils.launchers import get_rank
from fedlocal.utils.memory import is_out_of_memory
from fedlocal.utils.rank_error import RankError
from fedlocal.utils.run_layout import (
    ERROR,
    FAILED,
    HYDRA_RECORDS,
    STORED_CONF,
    SUMMARY,
    SWEEP,
)
from fedlocal.utils.run_warnings import WarningLog

# Warnings about the command line, which concern all of its jobs.
COMMAND_WARNINGS = WarningLog()
# Files that are written before a job starts.
STARTUP_FILES = (HYDRA_RECORDS, SWEEP, STORED_CONF, FAILED)


class Diverged(Exception):
    """Raised when a single run has ended early because its training diverged.

    It is not raised in a sweep, where divergence counts as a job's result.
    """


def print_notice(text: str) -> None:
    """Print a line on the command's standard error."""
    print(f"fedlocal: {escape_control_characters(text)}", file=sys.stderr)


def report_user_error(error: Exception) -> int:
    """Print an error that the user can fix; return the exit code."""
    print_notice(format_error_line(error))
    return 2


def handle_job_failure(hydra_config: Any, error: Exception) -> int:
    """Print why a job failed, and clean up if it never began; return the exit code.

    Args:
        hydra_config: Hydra's part of the job's configuration.
        error: The exception that ended the job.
    """
    if get_rank():
        return _handle_rank_failure(error)
    code = 1
    reason = str(error)
    # A note of several lines is the traceback of another process.
    notes = [note for note in getattr(error, "__notes__", ()) if "\n" not in note]
    # Keep the sweep's folder: other jobs need it, and in a search it may be empty.
    is_sweep = hydra_config.mode == RunMode.MULTIRUN
    sweep = Path(hydra_config.runtime.cwd, hydra_config.sweep.dir) if is_sweep else None
    if is_out_of_memory(error):
        remove_unused_folder(Path(hydra_config.runtime.output_dir), sweep)
        # Before the rounds nothing else is large.
        default_notes = ["the data, the model or the graph of the clients is too large"]
        reason = "; ".join(
            [f"not enough memory: {format_error_line(error)}", *(notes or default_notes)]
        )
    elif isinstance(error, ConfigError):
        remove_unused_folder(Path(hydra_config.runtime.output_dir), sweep)
        code = 2
        reason = format_error_line(error)
    elif isinstance(error, HookError | DeviationRefused):
        code = 2
        reason = format_error_line(error)
        _write_error_file(Path(hydra_config.runtime.output_dir), reason)
    elif not isinstance(error, Diverged | RankError):
        print_traceback(error)
        reason = "; ".join([f"{type(error).__name__}: {format_error_line(error)}", *notes])
        if sweep is None:
            _write_error_file(Path(hydra_config.runtime.output_dir), reason)
            return code
    if code == 1:
        _write_error_file(Path(hydra_config.runtime.output_dir), reason)
    if sweep is not None:
        record_failed_job(
            str(sweep), hydra_config.job.num, hydra_config.overrides.task, code, reason
        )
    else:
        print_notice(reason)
    return code


def _handle_rank_failure(error: Exception) -> int:
    """Print the error of a distributed worker other than rank 0, without writing any file.

    Returns:
        The exit code: 2 for an error that the user can fix, and otherwise 1.
    """
    is_refused = isinstance(error, ConfigError | HookError | DeviationRefused)
    if is_refused or isinstance(error, RankError):
        print_notice(format_error_line(error))
    else:
        print_traceback(error)
    return 2 if is_refused else 1


def _write_error_file(folder: Path, reason: str) -> None:
    """Write the error into an unfinished run's folder, to distinguish it from a killed run."""
    if not (folder / SUMMARY).exists() and not is_folder_locked(folder):
        with suppress(OSError):
            (folder / ERROR).write_text(
                f"{escape_control_characters(reason)}\n", encoding="utf-8", newline=""
            )


def record_failed_job(
    sweep_folder: str, job_number: int, overrides: Sequence[str], exit_code: int, reason: str
) -> None:
    """Print why a sweep job failed, and append the line to the sweep's failed.txt.

    Args:
        sweep_folder: Path of the sweep's folder.
        job_number: The job's number.
        overrides: The job's overrides, of which those that vary in the sweep are shown.
        exit_code: The job's exit code.
        reason: The error message.
    """
    varying = format_varying_settings(sweep_folder, overrides)
    line = escape_control_characters(
        f"job {job_number}{f' ({varying})' if varying else ''}: {reason}"
    )
    print_notice(line)
    with (Path(sweep_folder) / FAILED).open("a", encoding="utf-8", newline="") as file:
        file.write(f"{exit_code} in {line}\n")


def should_keep_optuna_record(record: logging.LogRecord) -> bool:
    """Return whether to keep a log record of Hydra's Optuna sweeper; this is a logging filter.

    It drops only the complaint that a job returned None, since fedlocal has already reported that
    job's error.
    """
    return "Got 'None'" not in record.getMessage()


def collect_failed_job_exit_codes(sweep_folder: Path) -> list[int]:
    """Return the exit codes of the jobs that failed.txt in the sweep's folder lists.

    The file is deleted if all these jobs have a result anyway, which happens when they had finished
    before and only an attempt to extend them failed.
    """
    file = sweep_folder / FAILED
    if not file.exists():
        return []
    # For example "2 in job 1 (lr=-1): ...".
    lines = [line.split(maxsplit=4) for line in file.read_text(encoding="utf-8").splitlines()]
    if all((sweep_folder / job.rstrip(":") / SUMMARY).exists() for _, _, _, job, *_ in lines):
        # These jobs had finished before, and only their extension failed.
        delete_file(file)
    return [int(code) for code, *_ in lines]


def remove_unused_folder(folder: Path, stop_at: Path | None = None) -> None:
    """Remove the folder of a job that never started, and its empty parents below `stop_at`."""
    folder = folder.absolute()
    cwd = Path.cwd()
    if not folder.is_dir() or any(path.name not in STARTUP_FILES for path in folder.iterdir()):
        return
    for record in folder.iterdir():
        if record.is_dir():
            delete_folder(record)
        else:
            delete_file(record)
    # Never the working directory, nor a folder outside it that the user may have made.
    for path in (folder, *(path for path in folder.parents if cwd in path.parents)):
        if path == cwd or (stop_at and path.resolve() == stop_at.resolve()) or any(path.iterdir()):
            break
        path.rmdir()
