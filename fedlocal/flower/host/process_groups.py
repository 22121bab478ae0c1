"""Process groups that end with the process that started them.

Flower's and Ray's processes start further ones and outlive one another. All of them stay in one
process group, whose leader is a small guard: this file, run as a script. It reads a pipe until the
starting process closes it or dies, and then kills the group. Nothing is left after an exception, a
second Ctrl-C or `kill -9`.
"""

import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen
from typing import Any

import psutil

# Function that starts a program of the group, with the arguments of Popen.
StartProgram = Callable[..., Popen[str]]

# Seconds until killed processes are gone, unless a driver blocks them.
KILL_TIMEOUT_SECONDS = 10.0


@contextmanager
def open_subprocess_group(folder: Path) -> Iterator[StartProgram]:
    """Yield a function that starts programs; none of them, nor their children, outlives the block.

    They are not in the terminal's foreground, so Ctrl-C reaches the starting process only.

    The `folder` is deleted with its content when the programs have ended.
    """
    command = [sys.executable, "-I", __file__, str(folder)]
    guard = Popen(command, stdin=PIPE, stdout=PIPE, process_group=0)
    started: list[Popen[Any]] = [guard]

    def start(command: list[str], **options: Any) -> Popen[str]:
        popen_options = {"stdin": DEVNULL, "encoding": "utf-8", "errors": "replace"} | options
        started.append(Popen(command, process_group=guard.pid, **popen_options))
        return started[-1]

    try:
        yield start
    finally:
        assert guard.stdin and guard.stdout
        # Written and not only closed: a forked child of this process may hold the pipe open.
        with suppress(BrokenPipeError), guard.stdin as pipe:
            pipe.write(b".")
        # The guard's output ends when the group has ended.
        guard.stdout.read()
        # In case the guard was killed: its id stays reserved until it is waited for. On a Mac a
        # group of dead processes is an error.
        with suppress(OSError):
            os.killpg(guard.pid, signal.SIGKILL)
        for process in started:
            with process:
                pass


def _run_cleanup_guard(folder: str) -> None:
    """Wait for a byte or the end of stdin, then kill this process group and delete `folder`.

    This is the main function of the guard, a helper process that cleans up after its parent. The
    parent holds the other end of stdin, so the cleanup happens even if the parent is killed.
    """
    # A scheduler sends these to all processes of a job.
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    sys.stdin.read(1)
    group = os.getpgrp()
    if os.fork():
        signal.pause()
    # The leader dies with its group; its child leaves the group to finish the cleanup.
    os.setsid()
    os.killpg(group, signal.SIGKILL)
    deadline = time.monotonic() + KILL_TIMEOUT_SECONDS
    while _is_group_alive(group) and time.monotonic() < deadline:
        time.sleep(0.01)
    shutil.rmtree(folder, ignore_errors=True)


def _is_group_alive(group: int) -> bool:
    """Return whether a process of the group still runs; a zombie does not count."""
    for process in psutil.process_iter(["status"]):
        with suppress(OSError):
            if process.info["status"] != psutil.STATUS_ZOMBIE and os.getpgid(process.pid) == group:
                return True
    return False


if __name__ == "__main__":
    _run_cleanup_guard(sys.argv[1])
