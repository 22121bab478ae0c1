"""A watchdog that exits when flower-superlink or flower-supernode stops working.

An overloaded machine can cause two failures that a process supervisor would not notice. A SuperNode
whose connection breaks at the wrong moment leaves its main loop, but its process stays alive. A
server whose SuperExec dies also stays alive, and never starts an app again. In both cases the
watchdog exits with code 1, so that the supervisor restarts the program.

The watchdog also exits when its parent process, whose id is in `FEDLOCAL_PARENT`, is killed.

Usage: `python -P watchdog.py [--proxy | --open-proxy HOST:PORT] PATH FLAGS... [--launcher [DIR]]`.
A proxy (`proxy_server.py`) listens at HOST:PORT, and forwards permitted calls to the server.
A launcher (`allow/launcher.py`) is the SuperExec of a node, and enforces the rules in the folder
DIR if that is given. Its flag comes last, because a worker recognizes its node by the position of
PATH.
"""

import os
import runpy
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress
from importlib.metadata import distribution
from pathlib import Path

import psutil

from fedlocal.flower.deploy.flower_patches import patch_superlink, patch_supernode
from fedlocal.flower.deploy.processes import PARENT_PID_VARIABLE
from fedlocal.flower.host.message_memory import start_garbage_collector_thread

_PROXY_FLAGS = ("--proxy", "--open-proxy")
_LAUNCHER = "fedlocal.flower.deploy.allow.launcher"
# A server that is asked to stop ends its SuperExec, and then has this long to end itself.
_GRACE_SECONDS = 10.0
# Linux keeps 15 characters of a program's name.
_SUPEREXEC = "flower-superexec"[:15]


def main() -> None:
    """Run the SuperLink or SuperNode from the command line in this process, and monitor it.

    The process exits with code 1 if a helper process that the program needs has died, so that a
    supervisor can restart it.
    """
    proxy = None
    if sys.argv[1] in _PROXY_FLAGS:
        is_open = sys.argv.pop(1) == "--open-proxy"
        address = sys.argv.pop(1)
        # -P: files next to the script must not hide Python's own modules.
        command = [sys.executable, "-P", str(Path(__file__).with_name("proxy_server.py"))]
        command += [address, "open" if is_open else "closed", *sys.argv[2:]]
        # The proxy ends when its input is closed, which happens however this process ends.
        proxy = subprocess.Popen(command, stdin=subprocess.PIPE)
    sys.argv = sys.argv[1:]
    launcher = None
    if "--launcher" in sys.argv:
        flag_index = sys.argv.index("--launcher")
        launcher = _start_client_app_launcher(sys.argv[:flag_index], *sys.argv[flag_index + 1 :])
        del sys.argv[flag_index:]
        threading.Thread(target=_exit_when_launcher_exits, args=(launcher,), daemon=True).start()
    else:
        threading.Thread(target=_exit_when_any_helper_exits, args=(proxy,), daemon=True).start()
    if Path(sys.argv[0]).name == "flower-supernode":
        patch_supernode(launcher)
    # The variable is absent if the program was started by hand.
    if PARENT_PID_VARIABLE in os.environ:
        threading.Thread(target=_exit_with_parent, daemon=True).start()
    if "--database" in sys.argv:
        _create_database(Path(sys.argv[sys.argv.index("--database") + 1]))
        patch_superlink()
    # Import the program without starting it.
    for entry in distribution("flwr").entry_points.select(name=Path(sys.argv[0]).name):
        entry.load()
    start_garbage_collector_thread(reuse=True)
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
        code = None
    except SystemExit as end:
        code = end.code
    # Threads may still run, but receive no more work.
    _exit(code if isinstance(code, int) else 1)


def _create_database(path: Path) -> None:
    """Create the SuperLink's SQLite database with 64 KiB pages, unless the file exists.

    Large pages halve the time for storing a model. Errors are left for the SuperLink to report.
    """
    if not path.exists():
        with suppress(sqlite3.Error), closing(sqlite3.connect(path)) as database:
            database.executescript("PRAGMA page_size = 65536; VACUUM")


def _start_client_app_launcher(flags: list[str], *folder: str) -> subprocess.Popen[bytes]:
    """Start the launcher, the process that starts a ClientApp for each message to a SuperNode.

    It connects to the --host and --port among the SuperNode's `flags`. The node's `folder` is given
    if the launcher must enforce its rules.
    """
    address = ":".join(flags[flags.index(flag) + 1] for flag in ("--host", "--port"))
    # -P: files in the working directory must not be importable.
    command = [sys.executable, "-P", "-m", _LAUNCHER]
    return subprocess.Popen([*command, address, str(os.getpid()), *folder], stdin=subprocess.PIPE)


def _exit_when_launcher_exits(launcher: subprocess.Popen[bytes]) -> None:
    """Block until the process that launches the node's ClientApps exits, then exit with code 1."""
    launcher.wait()
    time.sleep(_GRACE_SECONDS)
    print("the launcher has ended, and no app can start without it", file=sys.stderr)
    _exit(1)


def _exit_when_any_helper_exits(proxy: subprocess.Popen[bytes] | None) -> None:
    """Block until the proxy or Flower's SuperExec has exited, then exit with code 1."""
    alive_by_pid = _poll_superexecs()
    # An ended SuperExec is a zombie until it is waited for, and then absent.
    while all(alive_by_pid.values()):
        if proxy is not None and proxy.poll() is not None:
            print("the proxy has ended, and no node can connect without it", file=sys.stderr)
            _exit(1)
        time.sleep(1)
        alive_by_pid = dict.fromkeys(alive_by_pid, False) | _poll_superexecs()
    time.sleep(_GRACE_SECONDS)
    print("the SuperExec has ended, and no app can start without it", file=sys.stderr)
    _exit(1)


def _exit_with_parent() -> None:
    """Block until the parent process is gone, then send SIGTERM to this process group and exit."""
    while str(os.getppid()) == os.environ[PARENT_PID_VARIABLE]:
        time.sleep(1)
    # This session has nothing but the program and what it started.
    os.killpg(0, signal.SIGTERM)
    time.sleep(_GRACE_SECONDS)
    _exit(1)


def _poll_superexecs() -> dict[int, bool]:
    """Map the pid of each flower-superexec child process to whether it is alive (not a zombie)."""
    alive_by_pid = {}
    for child in psutil.Process().children():
        with suppress(psutil.NoSuchProcess):
            if child.name()[:15] == _SUPEREXEC:
                alive_by_pid[child.pid] = child.status() != psutil.STATUS_ZOMBIE
    return alive_by_pid


def _exit(code: int) -> None:
    """Flush the output and exit without waiting for other threads."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    main()
