"""Commands in forks of this process: all is imported, so one is killed and repeated cheaply."""

import json
import os
import signal
import sys
import time
import traceback
import warnings
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from functools import cache
from io import StringIO
from itertools import count
from pathlib import Path
from tempfile import TemporaryFile
from types import FrameType
from typing import Any, NamedTuple, NoReturn

import psutil
import pytest

from fedlocal import read_rows
from fedlocal.cli.main import main as fedlocal
from fedlocal.jobs import run_files
from fedlocal.report import write
from fedlocal.report.command import main as report
from tests.support.runs import MEASURED

__all__ = [
    "SHORT", "Ended", "at_change", "fedlocal", "killed", "killed_when", "report", "results", "run",
    "run_with_spare_memory", "warm",
]  # fmt: skip

Function = Callable[[], Any]
# A run of a third of a second, with a checkpoint after every round.
SHORT = (
    "dataset=synthetic", "model=logistic", "K=4", "H=2", "batch_size=4", "rounds=12",
    "checkpoint.every=1", "checkpoint.keep=true",
)  # fmt: skip

# C functions with which fedlocal, Python's libraries and torch.save change files.
CHANGES = {
    "mkdir", "truncate", "write", "write_record", "write_end_of_file", "writerow", "flush", "fsync",
    "replace", "unlink", "rmdir",
}  # fmt: skip


class Ended(NamedTuple):
    """Exit code of a process, or minus the number of its signal, and what it printed."""

    code: int
    out: str
    err: str


def run(command: Function, *arguments: str, first: Function = lambda: None) -> Ended:
    """Run a command to its end; `first` is called before it in the new process."""
    return _wait(*_start(command, arguments, first))


def run_with_spare_memory(nbytes: int, command: Function, *arguments: str) -> Ended:
    """Run a command whose data may grow by at most so many bytes; Linux only."""

    def limit_memory() -> None:
        import resource

        limit = psutil.Process().memory_info().data + nbytes
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))

    return run(command, *arguments, first=limit_memory)


def killed(seconds: float, command: Function, *arguments: str) -> Ended:
    """Run a command, and kill it unless it ends within so many seconds."""
    pid, streams = _start(command, arguments, lambda: None)
    time.sleep(seconds)
    os.kill(pid, signal.SIGKILL)
    return _wait(pid, streams)


def killed_when(condition: Function, command: Function, *arguments: str) -> Ended:
    """Run a command, and kill it as soon as a condition holds, unless it has ended before."""
    pid, streams = _start(command, arguments, lambda: None)
    while not condition() and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
        time.sleep(0.01)
    os.kill(pid, signal.SIGKILL)
    return _wait(pid, streams)


@cache
def warm(folder: Path) -> Path:
    """Run once in this process, for all that a first run imports and caches; returns its folder."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", [*sys.path])
        patch.setattr(sys, "argv", [])
        patch.setenv("HYDRA_FULL_ERROR", "1")
        overrides = (*SHORT, f"hydra.run.dir={folder}/warm")
        assert _call(fedlocal, overrides) == 0
        assert _call(report, (f"{folder}/warm",)) == 0
    return folder / "warm"


def results(folder: Path) -> tuple[Any, ...]:
    """All that a run leaves, but for the time that it took."""
    rows = [row | {"wall_seconds": None} for row in read_rows(folder)]
    summary = json.loads((folder / "summary.json").read_text()) | dict.fromkeys(MEASURED)
    files = [(folder / name).read_bytes() for name in ("ledger.npz", "partition.npz")]
    return summary, rows, files


def at_change(number: int, act: Function, log: Path | None = None) -> None:
    """Act before this process changes files for the n-th time, from 0; a log notes each change."""
    done = count()

    def before(frame: FrameType, event: str, function: Any) -> None:
        if event != "c_call" or function.__name__ not in CHANGES:
            return
        if isinstance(function.__self__, StringIO):
            return
        if log is not None:
            with log.open("a") as file:
                print(function.__name__, file=file)
        if next(done) == number:
            act()

    sys.setprofile(before)


def _call(command: Function, arguments: tuple[str, ...]) -> int:
    sys.argv = [command.__module__, *arguments]
    try:
        command()
    except SystemExit as stop:
        return int(stop.code or 0)
    except Exception:
        traceback.print_exc()
        return 1
    return 0


def _start(command: Function, arguments: tuple[str, ...], first: Function) -> tuple[int, list[int]]:
    with TemporaryFile() as out, TemporaryFile() as err:
        streams = [os.dup(out.fileno()), os.dup(err.fileno())]
    with warnings.catch_warnings():
        # Other threads of this process hold no lock that a run takes.
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
    if pid == 0:
        _become(command, arguments, first, streams)
    return pid, streams


def _become(
    command: Function, arguments: tuple[str, ...], first: Function, streams: list[int]
) -> NoReturn:
    code = 1
    try:
        # Most of the time of a short run; other tests draw.
        run_files.draw_training_curves = write.draw_training_curves = lambda groups, path, *_: (
            path.touch()
        )
        out, err = (os.fdopen(stream, "w") for stream in streams)
        with out, err, redirect_stdout(out), redirect_stderr(err):
            first()
            code = _call(command, arguments)
    finally:
        os._exit(code)


def _wait(pid: int, streams: list[int]) -> Ended:
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    out, err = (os.fdopen(stream, "rb") for stream in streams)
    with out, err:
        out.seek(0), err.seek(0)
        return Ended(code, out.read().decode(), err.read().decode())
