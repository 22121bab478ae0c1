"""Report the errors of a command or a job: a line and an exit code, or a bug's traceback."""

import os
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import dropwhile
from pathlib import Path
from traceback import FrameSummary, StackSummary, TracebackException, extract_tb
from typing import Any

from hydra.types import RunMode

from fedlocal.jobs.job_names import format_varying_settings
from fedlocal.settings.errors import ConfigError, format_error_line
from fedlocal.utils.checks import HookError, RankError, did_you_mean, list_causes
from fedlocal.utils.deviations import DeviationRefused
from fedlocal.utils.files.folder_lock import is_folder_locked
from fedlocal.utils.files.run_layout import (
    ERROR,
    FAILED,
    HYDRA_RECORDS,
    PLAN,
    STORED_CONF,
    SUMMARY,
    SWEEP,
    TUNING,
)
from fedlocal.utils.files.writing import delete_file, delete_folder
from fedlocal.utils.machine.launchers import get_rank
from fedlocal.utils.machine.memory import is_out_of_memory
from fedlocal.utils.run_warnings import WarningLog
from fedlocal.utils.text import escape_control_characters
from fedlocal.utils.user_code import FEDLOCAL_FOLDERS, is_user_file

# Warnings about the command line, which concern all of its jobs.
COMMAND_WARNINGS = WarningLog()
# Files that are written before a job starts.
STARTUP_FILES = (HYDRA_RECORDS, SWEEP, PLAN, TUNING, STORED_CONF, FAILED)
# Environment variable that keeps all frames.
FULL_TRACEBACK_VARIABLE = "FEDLOCAL_FULL_TRACEBACK"


class Diverged(Exception):
    """A single run's training has diverged. In a sweep, that is a job's result and no error."""


def print_notice(text: str) -> None:
    """Print a line on the command's standard error."""
    print(f"fedlocal: {escape_control_characters(text)}", file=sys.stderr)


def handle_job_failure(hydra: Any, error: Exception) -> int:
    """Print why a job failed, and clean up if it never began; return the exit code.

    `hydra` is Hydra's part of the job's configuration. Only rank 0 writes files.
    """
    folder = Path(hydra.runtime.output_dir)
    is_sweep = hydra.mode == RunMode.MULTIRUN and not get_rank()
    sweep = Path(hydra.runtime.cwd, hydra.sweep.dir) if is_sweep else None
    # A note of several lines is the traceback of another process.
    notes = [note for note in getattr(error, "__notes__", ()) if "\n" not in note]
    reason = format_error_line(error)
    code = 1
    has_traceback = False
    if lacks_memory := is_out_of_memory(error):
        # Before the rounds nothing else is large.
        notes = notes or ["the data, the model or the graph of the clients is too large"]
        reason = "; ".join([f"not enough memory: {reason}", *notes])
    elif isinstance(error, ConfigError | HookError | DeviationRefused):
        code = 2
    elif has_traceback := not isinstance(error, Diverged | RankError):
        print_traceback(error)
        reason = "; ".join([f"{type(error).__name__}: {reason}", *notes])
    if not get_rank():
        if lacks_memory or isinstance(error, ConfigError):
            # Other jobs need the sweep's folder, which in a search may be empty.
            remove_unused_folder(folder, sweep)
        is_refused = isinstance(error, ConfigError) and code == 2
        if not (is_refused or (folder / SUMMARY).exists() or is_folder_locked(folder)):
            # The file distinguishes a failed run from a killed one.
            with suppress(OSError):
                text = f"{escape_control_characters(reason)}\n"
                (folder / ERROR).write_text(text, encoding="utf-8", newline="")
    if sweep is not None:
        record_failed_job(sweep, hydra.job.num, hydra.overrides.task, code, reason)
    elif not has_traceback:
        print_notice(reason)
    return code


def record_failed_job(
    sweep_folder: Path, number: int, overrides: Sequence[str], exit_code: int, reason: str
) -> None:
    """Print why a job of a sweep failed, and append the line to the sweep's failed.txt."""
    varying = format_varying_settings(sweep_folder, overrides)
    line = escape_control_characters(f"job {number}{f' ({varying})' if varying else ''}: {reason}")
    print_notice(line)
    with (sweep_folder / FAILED).open("a", encoding="utf-8", newline="") as file:
        file.write(f"{exit_code} in {line}\n")


def read_failed_jobs(sweep_folder: Path) -> list[tuple[int, str]]:
    """Return the exit code and the number of each job in a sweep's failed.txt."""
    file = sweep_folder / FAILED
    lines = file.read_text(encoding="utf-8").splitlines() if file.is_file() else []
    # For example "2 in job 1 (lr=-1): ...".
    return [(int(words[0]), words[3].rstrip(":")) for words in map(str.split, lines)]


def collect_failed_job_exit_codes(sweep_folder: Path) -> list[int]:
    """Return the exit codes in a sweep's failed.txt; delete it if all its jobs have a result."""
    failed = read_failed_jobs(sweep_folder)
    if all((sweep_folder / job / SUMMARY).exists() for _, job in failed):
        # These jobs had finished before, and only their extension failed.
        delete_file(sweep_folder / FAILED)
    return [code for code, _ in failed]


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


def print_traceback(error: BaseException) -> None:
    """Print an exception with its notes, and the exceptions that led to it.

    If it passed through the user's code, each traceback begins at the user's first frame and omits
    fedlocal's frames.
    """

    def is_users(frame: FrameSummary) -> bool:
        # Generated code and compiled extensions have names such as <string> and lib.pyx.
        return Path(frame.filename).is_absolute() and is_user_file(frame.filename)

    report = TracebackException.from_exception(error)
    frames = (one for cause in list_causes(error) for one in extract_tb(cause.__traceback__))
    is_full = os.environ.get(FULL_TRACEBACK_VARIABLE, "") not in ("", "0")
    if not any(map(is_users, frames)) or is_full:
        report.print()
        return
    for part in (parts := [report]):
        shown = dropwhile(lambda frame: not is_users(frame), part.stack)
        part.stack = StackSummary(x for x in shown if not x.filename.startswith(FEDLOCAL_FOLDERS))
        parts += filter(None, (part.__cause__, part.__context__))
    report.print()
    kind = type(error.obj) if isinstance(error, AttributeError) else object
    if (fields := getattr(kind, "_fields", ())) and kind.__module__.startswith("fedlocal."):
        near = did_you_mean(getattr(error, "name", None) or "", fields)
        print(f"The attributes of this object are {', '.join(fields)}{near}", file=sys.stderr)
    hint = f"(fedlocal's own frames are hidden; {FULL_TRACEBACK_VARIABLE}=1 shows them)"
    print(hint, file=sys.stderr)


@contextmanager
def shorten_warnings() -> Iterator[None]:
    """Within the context, show fedlocal's `UserWarning`s without file name and source line."""
    original = warnings.formatwarning

    def format_warning(message: object, category: type, filename: str, *place: Any) -> str:
        if category is UserWarning and filename.startswith(FEDLOCAL_FOLDERS):
            return f"fedlocal: {escape_control_characters(str(message))}\n"
        return original(message, category, filename, *place)  # type: ignore[arg-type]

    warnings.formatwarning = format_warning
    try:
        yield
    finally:
        warnings.formatwarning = original
