"""Lock of a run folder, so that two processes never write to it at once."""

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from fedlocal.utils.files.run_layout import LOCK
from fedlocal.utils.files.writing import delete_file
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.source_code import get_version_with_source_hash

log = get_logger(__name__)

# Windows lets nobody else read a locked byte, so the lock lies beyond the file's text.
_LOCKED_BYTE = 1 << 20


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Lock a run's folder inside the context, so that no second run writes to it.

    The operating system releases the lock even if the process is killed. Where file locks are not
    supported, a warning is logged and the context runs without a lock.

    Raises:
        BlockingIOError: Another process holds it; the message names that process.

    >>> folder = getfixture("tmp_path")
    >>> with lock_folder(folder):
    ...     [path.name for path in folder.iterdir()]
    ['.running']
    >>> [*folder.iterdir()]
    []
    """
    path = folder / LOCK
    file = _open_and_lock(path)
    if file is None:
        log.warning("%s cannot be locked on this system: start no other run in it", folder)
        yield
        return
    try:
        os.truncate(file, 0)
        owner = f"process {os.getpid()} on {socket.gethostname()}{_format_version_suffix()}"
        os.write(file, owner.encode())
        yield
    finally:
        if sys.platform == "win32":
            # An open file cannot be deleted, and so stays if the next owner has already opened it.
            os.truncate(file, 0)
            os.close(file)
            with suppress(PermissionError):
                delete_file(path)
        else:
            delete_file(path)
            os.close(file)


def has_lock_of_other_version(folder: Path) -> bool:
    """Return whether a folder has a lock file that a different version of fedlocal wrote.

    Any difference in the source code counts as a different version. The process that wrote the file
    may still be running, or may have been killed.
    """
    try:
        owner = (folder / LOCK).read_bytes()
    except FileNotFoundError:
        return False
    return owner != b"" and not owner.endswith(_format_version_suffix().encode())


def read_lock_version(folder: Path) -> str:
    """Return the fedlocal version that wrote a folder's lock file, or "" if it is unknown.

    The version includes a hash of the source code, as in "0.6.0+3f2a9c41d07e".
    """
    try:
        owner = (folder / LOCK).read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        return ""
    return owner.partition(" (fedlocal ")[2].removesuffix(")")


def _format_version_suffix() -> str:
    """Return " (fedlocal VERSION+HASH)", which follows the process and host in a lock file."""
    return f" (fedlocal {get_version_with_source_hash()})"


def is_folder_locked(folder: Path) -> bool:
    """Return whether a process holds the lock of a folder."""
    try:
        file = os.open(folder / LOCK, os.O_RDONLY)
    except FileNotFoundError:
        return False
    try:
        _lock_file(file, is_shared=True)
    except BlockingIOError:
        return True
    except OSError:
        # The file system does not support locks.
        return False
    finally:
        os.close(file)
    return False


def _open_and_lock(path: Path) -> int | None:
    """Open and exclusively lock a file; return its descriptor, or None if locks are unsupported."""
    while True:
        file = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            _lock_file(file, is_shared=False)
        except BlockingIOError:
            owner = os.read(file, 200).decode(errors="replace") or "another process"
            os.close(file)
            raise BlockingIOError(
                f"{path.parent} is in use by {owner}; wait for it, or run in another folder"
            ) from None
        except OSError:
            os.close(file)
            return None
        # The previous owner may have removed the file after it was opened here.
        if path.exists() and os.stat(path).st_ino == os.fstat(file).st_ino:
            return file
        os.close(file)


def _lock_file(file: int, is_shared: bool) -> None:
    """Lock an open file until it is closed. Windows has only exclusive locks.

    Raises:
        BlockingIOError: Another process holds the lock.
        OSError: Locks are unsupported.
    """
    if sys.platform == "win32":
        import msvcrt

        os.lseek(file, _LOCKED_BYTE, os.SEEK_SET)
        try:
            msvcrt.locking(file, msvcrt.LK_NBLCK, 1)
        except PermissionError:
            raise BlockingIOError from None
        finally:
            os.lseek(file, 0, os.SEEK_SET)
    else:
        import fcntl

        fcntl.flock(file, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
