"""A long-lived worker per SuperNode, which serves the short-lived ClientApp processes.

Flower starts a new ClientApp process for every message, which would import torch, set up CUDA and
load its data again. `call_in_worker` runs a function in a worker that has done so before. The
worker is only a cache: all of its content can be recomputed, and it may end between two calls.
Linux's /proc tells which node it belongs to, and whether that is alive. No third-party library is
imported here, since every message pays for it.

The worker is this module, run as `python -m fedlocal.flower.node.worker FOLDER TICKET READY`.
"""

import faulthandler
import gc
import json
import os
import pickle
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing import AuthenticationError
from multiprocessing.connection import Client, Connection, Listener
from pathlib import Path
from pkgutil import resolve_name
from secrets import token_bytes
from threading import Event, Thread
from time import monotonic
from traceback import format_exc
from types import SimpleNamespace
from typing import Any, NamedTuple

from fedlocal.utils.machine.memory import build_huge_pages_env, release_freed_memory

SOCKET_FILE = "socket"
KEY_FILE = "key"
LOG_FILE = "log"
# Longest path of a Unix socket that every system accepts, in bytes.
MAX_SOCKET_PATH_BYTES = 103
DISCONNECT_ERRORS = (FileNotFoundError, ConnectionError, EOFError)
PROC = Path("/proc")
# Programs that a worker belongs to, the first one found in this order.
NODE_PROGRAMS = ("flower-supernode", "flower-superexec")
# Version of the protocol that follows the ticket on a connection.
_PROTOCOL_VERSION = 2

WATCH_SECONDS = 0.5


def call_in_worker(
    folder: Path | None,
    entry: str,
    *args: Any,
    idle_seconds: float = 1800.0,
    node: ProcessIdentity | None = None,
) -> Any:
    """Call `module:function` in the node's long-lived worker process, and return its result.

    A worker is started when there is none, or when the present one belongs to another node or
    imports from other paths. It serves one call at a time and ends with its node. Arguments and
    result are pickled: with NumPy arrays and plain values the caller needs no torch.

    Args:
        folder: Folder of the worker's socket, key and log, accessible to this user only. None: run
            the function in this process, as on systems without /proc.
        entry: `module:function`, importable under the caller's `sys.path`.
        *args: Arguments of the function.
        idle_seconds: Seconds without a call after which the worker ends.
        node: Process that the worker must not outlive; by default the caller's SuperNode.

    Raises:
        Exception: Exception of the function, with the worker's traceback as a note.
        WorkerError: The worker ended during the call; the next call starts a new one.
        PermissionError: The folder is accessible to others.
        ValueError: The folder's path is too long for a socket.
    """
    if folder is None or not PROC.is_dir():
        return resolve_name(entry)(*args)
    path = tuple(os.path.abspath(directory) for directory in sys.path)
    worker = WorkerSpec(node or find_node_process(), path, idle_seconds)
    request = _pickle_in_parts((entry, args))
    with _lock_worker(_create_private_folder(folder)):
        with _connect_to_worker(folder, worker) or _start_worker(folder, worker) as connection:
            try:
                _send_pickle(connection, request)
                has_succeeded, value = _receive_pickle(connection)
            except (*DISCONNECT_ERRORS, pickle.UnpicklingError) as error:
                raise WorkerError(
                    "the worker ended in the middle of a call, perhaps killed for lack of memory;"
                    f" its last output is in {folder / LOG_FILE}, and the next call starts a new"
                    " worker"
                ) from error
    if not has_succeeded:
        raise value
    return value


@contextmanager
def echo_worker_log(folder: Path | None) -> Iterator[None]:
    """Print the output that the folder's worker logs during the block, once the block ends."""
    log = None if folder is None else folder / LOG_FILE
    start_offset = log.stat().st_size if log is not None and log.is_file() else 0
    yield
    if log is not None and log.is_file():
        with log.open("rb") as file:
            file.seek(start_offset)
            print(file.read().decode(errors="replace"), end="", flush=True)


class WorkerError(RuntimeError):
    """The worker could not be started, or ended during a call."""


@dataclass(frozen=True)
class WorkerSpec:
    """Start parameters of the background process that keeps a node's model and data loaded.

    A running worker is replaced if a caller needs different parameters.

    Attributes:
        node: The process that the worker must not outlive.
        path: The worker's module search path.
        idle_seconds: Seconds without a call after which the worker ends.
    """

    node: ProcessIdentity
    path: tuple[str, ...]
    idle_seconds: float

    @property
    def ticket(self) -> bytes:
        """The start parameters as JSON, equal for callers that may share a worker."""
        return json.dumps([self.node, self.path, self.idle_seconds, _PROTOCOL_VERSION]).encode()


class ProcessIdentity(NamedTuple):
    """A process, identified by its id and its start time in clock ticks, since ids are reused."""

    pid: int
    start_ticks: int


def find_process(pid: int) -> ProcessIdentity | None:
    """Return the process with this id; None if it does not exist or is a zombie."""
    fields = _read_proc_stat(pid)
    return ProcessIdentity(pid, int(fields[19])) if fields and fields[0] not in "ZX" else None


def is_process_alive(target: ProcessIdentity) -> bool:
    """Return whether the process with this id and start time is still running."""
    return find_process(target.pid) == target


def find_node_process() -> ProcessIdentity:
    """Return the Flower process whose exit should end the node's background worker.

    This is the `flower-supernode` among this process's ancestors. Under `--isolation process` there
    is none, so `flower-superexec` is used. The last resort is this process's parent.
    """
    ancestors = [(ancestor, _read_command_line(ancestor.pid)) for ancestor in _walk_ancestors()]
    for program in NODE_PROGRAMS:
        for ancestor, command_line in ancestors:
            # The interpreter, its options, the program.
            if any(Path(word).name == program for word in command_line[:4]):
                return ancestor
    # The first process of a container has no parent.
    return ancestors[min(1, len(ancestors) - 1)][0]


def _walk_ancestors() -> Iterator[ProcessIdentity]:
    """Yield this process, its parent, and so on."""
    pid = os.getpid()
    while (ancestor := find_process(pid)) is not None:
        yield ancestor
        fields = _read_proc_stat(pid)
        pid = int(fields[1]) if fields else 0


def _read_command_line(pid: int) -> list[str]:
    """Return the command line of a process; empty if it is gone."""
    try:
        words = (PROC / str(pid) / "cmdline").read_bytes().split(b"\0")
    except OSError:
        return []
    return [os.fsdecode(word) for word in words]


def _read_proc_stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the command name; [] if it is unreadable."""
    try:
        stat = (PROC / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return []
    return stat.rpartition(")")[2].split()


def _pickle_in_parts(value: object) -> list[bytes]:
    """Pickle a value into consecutive chunks; large `bytes` become chunks without a copy."""
    parts: list[bytes] = []
    sink: Any = SimpleNamespace(write=parts.append)
    pickle.dump(value, sink, protocol=4)
    return parts


def _send_pickle(connection: Connection, parts: list[bytes]) -> None:
    """Send the byte chunks of one pickled value, then shut down the socket's writing side."""
    with socket.socket(fileno=os.dup(connection.fileno())) as channel:
        # The process may have a default timeout.
        channel.setblocking(True)
        for part in parts:
            channel.sendall(part)
        channel.shutdown(socket.SHUT_WR)


def _receive_pickle(connection: Connection) -> Any:
    """Receive a value sent by `_send_pickle`, without an extra copy of large `bytes`."""
    with open(connection.fileno(), "rb", closefd=False) as file:
        try:
            return pickle.load(file)
        finally:
            # The sender reads the report of an error only after it has sent everything.
            file.read()


def _create_private_folder(folder: Path) -> Path:
    """Create and return the worker's folder, after checking its path length and permissions."""
    if len(os.fsencode(folder / SOCKET_FILE)) > MAX_SOCKET_PATH_BYTES:
        raise ValueError(
            "the path of the worker's folder may have at most"
            f" {MAX_SOCKET_PATH_BYTES - len(SOCKET_FILE) - 1} bytes,"
            f" because socket paths are limited; give a shorter path than {folder}"
        )
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    stat = folder.stat()
    if stat.st_uid != os.getuid() or stat.st_mode & 0o077:
        raise PermissionError(
            f"the worker's folder must be accessible to its user alone, but {folder} belongs to"
            f" user {stat.st_uid} with mode {stat.st_mode & 0o777:o}; chmod 700 it or give"
            " another folder"
        )
    return folder


@contextmanager
def _lock_worker(folder: Path) -> Iterator[None]:
    """Lock the worker's folder, so that one caller at a time finds, starts or uses the worker."""
    from fcntl import LOCK_EX, flock  # only POSIX systems reach this function

    descriptor = os.open(folder, os.O_RDONLY)
    try:
        flock(descriptor, LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _connect_to_worker(folder: Path, spec: WorkerSpec) -> Connection | None:
    """Connect to the worker process that listens in `folder`.

    Returns None if no worker runs there, or if it was started with parameters other than `spec`;
    such a worker exits.
    """
    try:
        connection = Client(
            str(folder / SOCKET_FILE), "AF_UNIX", authkey=(folder / KEY_FILE).read_bytes()
        )
    except (*DISCONNECT_ERRORS, AuthenticationError):
        return None
    try:
        connection.send_bytes(spec.ticket)
        connection.recv_bytes()
        return connection
    except DISCONNECT_ERRORS:
        connection.close()
        return None


def _start_worker(folder: Path, spec: WorkerSpec) -> Connection:
    """Start a worker with a new authentication key, and return a connection to it."""
    (folder / KEY_FILE).unlink(missing_ok=True)
    (folder / SOCKET_FILE).unlink(missing_ok=True)
    with open(os.open(folder / KEY_FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as key:
        key.write(token_bytes(32))
    module = "fedlocal.flower.node.worker"
    env = os.environ | build_huge_pages_env() | {"PYTHONPATH": os.pathsep.join(spec.path)}
    read_fd, write_fd = os.pipe()
    with open(read_fd, "rb") as ready_pipe:
        try:
            with open(folder / LOG_FILE, "ab") as log:
                # The worker leaves this session and forks, so this process ends at once.
                subprocess.run(
                    [sys.executable, "-P", "-m", module, str(folder), spec.ticket, str(write_fd)],
                    env=env,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=[write_fd],
                    start_new_session=True,
                    check=False,
                )
        finally:
            os.close(write_fd)
        # This waits until the worker listens or has exited.
        ready_pipe.read(1)
    connection = _connect_to_worker(folder, spec)
    if connection is None:
        raise WorkerError(f"the worker did not start; {folder / LOG_FILE} says why")
    return connection


def main(folder: Path, spec_json: bytes, ready_fd: int) -> None:
    """Serve calls until the node ends, the idle timeout passes, or the worker is replaced.

    `spec_json` is the `WorkerSpec.ticket` that a caller must match. The file descriptor `ready_fd`
    receives one byte once the worker listens.
    """
    faulthandler.enable()
    key = (folder / KEY_FILE).read_bytes()
    served = Event()
    try:
        with Listener(str(folder / SOCKET_FILE), "AF_UNIX", backlog=16, authkey=key) as listener:
            watched = folder, key, spec_json, served
            Thread(target=_exit_when_orphaned_or_idle, args=watched, daemon=True).start()
            os.write(ready_fd, b"1")
            os.close(ready_fd)
            while _serve_next_caller(listener, folder, spec_json):
                served.set()
    finally:
        _remove_socket_and_key(folder, key)


def _serve_next_caller(listener: Listener, folder: Path, spec_json: bytes) -> bool:
    """Accept one connection and run its function call; return whether to keep serving.

    The caller first sends the start parameters that it needs. If they differ from this worker's
    `spec_json`, the worker closes the listener, deletes its key in `folder`, and returns False.
    """
    # A caller without the key, or one that disconnected, does not stop the others.
    with suppress(*DISCONNECT_ERRORS, AuthenticationError), listener.accept() as connection:
        if connection.recv_bytes() != spec_json:
            # Before the reply, so that the caller later finds no files of this worker.
            listener.close()
            (folder / KEY_FILE).unlink(missing_ok=True)
            return False
        connection.send_bytes(b"yes")
        stats_before = gc.get_stats()[1:]
        try:
            _send_pickle(connection, _run_request(connection))
        finally:
            # Reference cycles in Flower's records hold models. A full collection takes 0.15 s, and
            # only objects that were promoted to an older generation need it.
            gc.collect(1 if gc.get_stats()[1:] == stats_before else 2)
            release_freed_memory()
    return True


def _run_request(connection: Connection) -> list[bytes]:
    """Run the requested function; return (True, value) or (False, exception), pickled."""
    try:
        entry, args = _receive_pickle(connection)
        return _pickle_in_parts((True, resolve_name(entry)(*args)))
    except Exception as error:
        note = f"in the worker:\n{format_exc()}"
        error.add_note(note)
        try:
            pickle.loads(pickle.dumps(error))
        except Exception:
            plain = RuntimeError(f"{type(error).__name__}: {error}")
            plain.add_note(note)
            return _pickle_in_parts((False, plain))
        return _pickle_in_parts((False, error))


def _exit_when_orphaned_or_idle(
    folder: Path, key: bytes, spec_json: bytes, call_served: Event
) -> None:
    """Exit this process once its node has ended (even during a call), or after the idle timeout.

    `call_served` is set after every call, which restarts the idle timer.
    """
    node, _, idle_seconds, *_ = json.loads(spec_json)
    idle_since = monotonic()
    while is_process_alive(ProcessIdentity(*node)):
        if call_served.wait(WATCH_SECONDS):
            call_served.clear()
            idle_since = monotonic()
        if monotonic() - idle_since > idle_seconds and _try_lock_worker(folder):
            break
    _remove_socket_and_key(folder, key)
    os._exit(0)


def _try_lock_worker(folder: Path) -> bool:
    """Try to lock the worker's folder without blocking; return whether that succeeded.

    Callers hold this lock during a call. An idle worker takes it and never releases it, so that no
    call can begin while the worker exits.
    """
    # Windows has no fcntl, and imports this module to collect its doctests.
    from fcntl import LOCK_EX, LOCK_NB, flock

    descriptor = os.open(folder, os.O_RDONLY)
    try:
        flock(descriptor, LOCK_EX | LOCK_NB)
        return True
    except BlockingIOError:
        os.close(descriptor)
        return False


def _remove_socket_and_key(folder: Path, key: bytes) -> None:
    """Remove the socket and key files, unless a newer worker has replaced them."""
    with suppress(FileNotFoundError):
        if (folder / KEY_FILE).read_bytes() == key:
            (folder / SOCKET_FILE).unlink(missing_ok=True)
            (folder / KEY_FILE).unlink()


if __name__ == "__main__":
    if os.fork() == 0:
        main(Path(sys.argv[1]), sys.argv[2].encode(), int(sys.argv[3]))
