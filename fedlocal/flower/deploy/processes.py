"""Start programs that can be terminated together with all of their child processes.

Flower's programs start others, some of them detached. All of these processes inherit a marker in
their environment, which identifies them.
"""

import os
import secrets
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import psutil

from fedlocal.flower.host.isolation import MARKER_VARIABLE

# Id of the process that started a program, for programs that end with it (`watchdog.py`).
PARENT_PID_VARIABLE = "FEDLOCAL_PARENT"
_FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT)


@dataclass(frozen=True)
class Program:
    """Program to start.

    Attributes:
        command: Path of the program, and its arguments.
        environment: Environment variables in addition to the variables of this process.
    """

    command: Sequence[str]
    environment: Mapping[str, str]


@dataclass(frozen=True, eq=False)
class RunningProgram:
    """A program that has been started.

    Attributes:
        process: The program's main process.
        mark: Tag in the environment of that process and of all its descendants.
    """

    process: subprocess.Popen[bytes]
    mark: str


def create_process_env_tag(parent_tag: str = "") -> str:
    """Return a unique string with which to tag a process and its descendants for later cleanup.

    The processes inherit the tag in an environment variable. The new tag has the prefix
    `parent_tag`, so killing the processes with that tag also kills those with the new one.
    """
    return f"{parent_tag}/{secrets.token_hex(8)}"


def start_program(
    program: Program, env_tag: str, output: int | IO[bytes] | None = None, cwd: Path | None = None
) -> RunningProgram:
    """Start a program in its own session, which a terminal's Ctrl-C does not reach.

    The program and its descendants inherit the unique `env_tag` in their environment, so that they
    can all be found and killed. `output` receives both stdout and stderr.
    """
    tracking_env = {MARKER_VARIABLE: env_tag, PARENT_PID_VARIABLE: str(os.getpid())}
    process = subprocess.Popen(
        program.command,
        env={**os.environ, **program.environment, **tracking_env},
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=None if output is None else subprocess.STDOUT,
        start_new_session=True,
    )
    return RunningProgram(process, env_tag)


def kill_program(running: RunningProgram) -> None:
    """Kill a program and everything it started."""
    running.process.kill()
    # Kill the process group where environments cannot be read.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(running.process.pid, signal.SIGKILL)
    running.process.wait()
    kill_processes_by_env_tag(running.mark)


def kill_processes_by_env_tag(tag_prefix: str) -> None:
    """Kill every process whose environment variable FEDLOCAL_DEPLOYMENT starts with `tag_prefix`.

    The search repeats until none is left, since the processes may start children meanwhile.
    """
    while processes := find_processes_by_env_tag(tag_prefix):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        time.sleep(0.02)


def find_processes_by_env_tag(tag_prefix: str) -> list[psutil.Process]:
    """Return the processes whose environment variable FEDLOCAL_DEPLOYMENT starts with `tag_prefix`.

    A started program passes this variable to all its descendants. This works on Linux only.
    """
    # psutil gives None where the environment is not readable.
    return [
        process
        for process in psutil.process_iter(["environ"])
        if (process.info["environ"] or {}).get(MARKER_VARIABLE, "").startswith(tag_prefix)
    ]


def supervise(program: Program, helper: Program | None = None) -> int:
    """Run a program in the foreground, pass SIGTERM and SIGINT on, and leave no process behind.

    A `helper` starts with the program and ends by itself. If it fails, the program is ended.

    Returns:
        Exit code for this process; 0 only if the program was asked to end.
    """
    running: list[RunningProgram] = []
    with _forward_signals(running) as received:
        try:
            running.append(start_program(program, create_process_env_tag()))
            if received:
                running[0].process.send_signal(received[-1])
            helper_ok = helper is None or _run_helper(running[0], helper)
            code = running[0].process.wait()
        finally:
            for one in running:
                kill_program(one)
    if not helper_ok:
        return 1
    if received:
        return 0
    if code < 0:
        # Shells report a process that a signal has killed as 128 plus the signal's number.
        return 128 - code
    return code or 1


@contextmanager
def _forward_signals(running: list[RunningProgram]) -> Iterator[list[int]]:
    """Forward SIGTERM and SIGINT to the running programs; yield the list of received signals."""
    received: list[int] = []

    def pass_on(number: int, _frame: object) -> None:
        received.append(number)
        for one in running:
            one.process.send_signal(number)

    previous = {number: signal.signal(number, pass_on) for number in _FORWARDED_SIGNALS}
    try:
        yield received
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def _run_helper(running: RunningProgram, helper_program: Program) -> bool:
    """Run a helper program alongside the `running` main program, until either of them exits.

    Returns:
        False if the helper failed, in which case the main program is terminated; otherwise True.
    """
    helper = start_program(helper_program, create_process_env_tag(running.mark))
    try:
        while helper.process.poll() is None and running.process.poll() is None:
            time.sleep(0.05)
        failed = bool(helper.process.returncode)
        if failed:
            running.process.terminate()
        return not failed
    finally:
        kill_program(helper)
