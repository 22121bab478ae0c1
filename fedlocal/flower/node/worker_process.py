"""The worker process: `python -m fedlocal.flower.node.worker_process FOLDER TICKET READY`."""

import faulthandler
import gc
import json
import os
import pickle
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import AuthenticationError
from multiprocessing.connection import Connection, Listener
from pathlib import Path
from pkgutil import resolve_name
from threading import Event, Thread
from time import monotonic
from traceback import format_exc

from fedlocal.flower.node.worker import (
    DISCONNECT_ERRORS,
    KEY_FILE,
    SOCKET_FILE,
    ProcessIdentity,
    is_process_alive,
    pickle_in_parts,
    receive_pickle,
    send_pickle,
)
from fedlocal.utils.machine.memory import release_freed_memory

WATCH_SECONDS = 0.5


def main(folder: Path, spec_json: bytes, ready_fd: int) -> None:
    """Serve calls until the node ends, the idle timeout passes, or the worker is replaced.

    Args:
        folder: Folder of the worker's socket and authentication key.
        spec_json: The worker's start parameters as JSON, which a caller must match.
        ready_fd: File descriptor that receives one byte once the worker listens.
    """
    faulthandler.enable()
    key = (folder / KEY_FILE).read_bytes()
    served = Event()
    try:
        with Listener(str(folder / SOCKET_FILE), "AF_UNIX", backlog=16, authkey=key) as listener:
            Thread(
                target=_exit_when_orphaned_or_idle,
                args=(folder, key, spec_json, served),
                daemon=True,
            ).start()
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
        with _collect_garbage_on_exit():
            send_pickle(connection, _run_request(connection))
    return True


@contextmanager
def _collect_garbage_on_exit() -> Iterator[None]:
    """Collect garbage after the block, since reference cycles in Flower's records hold models."""
    before = gc.get_stats()[1:]
    try:
        yield
    finally:
        # A full collection takes 0.15 s; only objects promoted to an older generation need it.
        gc.collect(1 if gc.get_stats()[1:] == before else 2)
        release_freed_memory()


def _run_request(connection: Connection) -> list[bytes]:
    """Run the requested function; return (True, value) or (False, exception), pickled."""
    try:
        entry, args = receive_pickle(connection)
        return pickle_in_parts((True, resolve_name(entry)(*args)))
    except Exception as error:
        note = f"in the worker:\n{format_exc()}"
        return pickle_in_parts((False, _to_picklable_error_with_note(error, note)))


def _to_picklable_error_with_note(error: Exception, note: str) -> Exception:
    """Add a note to an exception; return it, or a RuntimeError if it cannot be pickled."""
    error.add_note(note)
    try:
        pickle.loads(pickle.dumps(error))
        return error
    except Exception:
        plain = RuntimeError(f"{type(error).__name__}: {error}")
        plain.add_note(note)
        return plain


def _exit_when_orphaned_or_idle(
    folder: Path, key: bytes, spec_json: bytes, call_served: Event
) -> None:
    """Exit this process once its node has ended (even during a call), or after the idle timeout.

    Args:
        folder: The worker's folder, whose socket and key files are removed on exit.
        key: This worker's authentication key, to tell its files from those of a newer worker.
        spec_json: The worker's start parameters as JSON, with the node's process and the timeout.
        call_served: Set after every call, which restarts the idle timer.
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
