"""Programs and whatever they start are ended, in every case."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from fedlocal.flower.deploy import processes
from fedlocal.flower.deploy.processes import (
    Program,
    create_process_env_tag,
    find_processes_by_env_tag,
    kill_processes_by_env_tag,
    kill_program,
    start_program,
)

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="needs /proc"),
]

# One in the background, one detached from the session, one in front.
FAMILY = "sleep 600 & setsid sleep 600 & sleep 600"


def until(condition):
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.01)


@contextmanager
def supervising(mark, command, beside=None):
    """A process of its own that supervises a shell command; its marks lie within `mark`."""
    program = "Program(['sh', '-c', {!r}], {{}})"
    code = (
        "import processes, sys\nfrom processes import Program\n"
        "create = processes.create_process_env_tag\n"
        f"processes.create_process_env_tag = lambda tag='': create(tag or {mark!r})\n"
        f"sys.exit(processes.supervise({program.format(command)},"
        f" {program.format(beside) if beside else None}))"
    )
    environment = {**os.environ, "PYTHONPATH": str(Path(processes.__file__).parent)}
    supervisor = subprocess.Popen([sys.executable, "-P", "-c", code], env=environment)
    try:
        yield supervisor
    finally:
        supervisor.kill()
        supervisor.wait()
        leftover = find_processes_by_env_tag(mark)
        kill_processes_by_env_tag(mark)
    assert leftover == []


def test_kill_reaches_the_whole_family():
    mark = create_process_env_tag()
    running = start_program(Program(["sh", "-c", FAMILY], {}), create_process_env_tag(mark))
    other = start_program(Program(["sleep", "600"], {}), create_process_env_tag())
    until(lambda: len(find_processes_by_env_tag(mark)) == 4)
    kill_program(running)
    assert find_processes_by_env_tag(mark) == []
    assert other.process.poll() is None
    kill_program(other)
    kill_program(other)


def test_a_program_ends_with_the_command_that_was_killed(tmp_path):
    """It is told to stop first, and so are the programs that it started."""
    mark, program, told = create_process_env_tag(), tmp_path / "server", tmp_path / "told"
    program.write_text(
        "import signal, subprocess, sys, time\n"
        "from pathlib import Path\n"
        f"signal.signal(signal.SIGTERM, lambda *_: sys.exit(Path({str(told)!r}).touch()))\n"
        "subprocess.Popen(['sleep', '600'])\n"
        "time.sleep(600)"
    )
    watchdog = Path(processes.__file__).with_name("watchdog.py")
    with supervising(mark, f"exec {sys.executable} -P {watchdog} {program}") as supervisor:
        until(lambda: len(find_processes_by_env_tag(mark)) == 2)
        supervisor.kill()
        until(lambda: not find_processes_by_env_tag(mark))
    assert told.exists()


def test_the_environment_is_set():
    running = start_program(
        Program(["sh", "-c", 'test "$A" = b'], {"A": "b"}), create_process_env_tag()
    )
    assert running.process.wait() == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signals_are_passed_on(tmp_path, number):
    mark, file = create_process_env_tag(), tmp_path / "told"
    trap = f"trap 'echo {number.name} > {file}; exit 7' {number.name[3:]}; {FAMILY} & wait"
    with supervising(mark, trap) as supervisor:
        until(lambda: len(find_processes_by_env_tag(mark)) >= 4)
        supervisor.send_signal(number)
        # It ended because it was told to.
        assert supervisor.wait() == 0
    assert file.read_text().strip() == number.name


@pytest.mark.parametrize(("command", "code"), [("exit 3", 3), ("kill -9 $$", 137), ("exit 0", 1)])
def test_exit_codes_are_passed_on(command, code):
    # A server that ends by itself has failed, also where it does not say so.
    mark = create_process_env_tag()
    with supervising(mark, f"sleep 600 & {command}") as supervisor:
        assert supervisor.wait() == code


def test_a_helper_that_fails_ends_the_program():
    mark = create_process_env_tag()
    with supervising(mark, FAMILY, beside="sleep 600 & exit 2") as supervisor:
        assert supervisor.wait() == 1


def test_a_helper_may_end_well_and_does_not_outlive_the_program(tmp_path):
    mark, file = create_process_env_tag(), tmp_path / "helped"
    wait = f"while ! test -e {file}; do sleep 0.01; done; exit 5"
    with supervising(mark, wait, beside=f"touch {file}") as supervisor:
        assert supervisor.wait() == 5
    with supervising(mark, "exit 6", beside=FAMILY) as supervisor:
        assert supervisor.wait() == 6
