"""Lock of a run folder, so that two processes never write to it at once."""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fedlocal.utils.run_layout import LOCK
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.source_code import identify_code

try:
    import fcntl
except ImportError:
    # Windows.
    fcntl = None

log = get_logger(__name__)


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Hold the lock of a folder. The system releases it when the process ends, however it ends.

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
        path.unlink(missing_ok=True)
        os.close(file)


def has_lock_of_other_version(folder: Path) -> bool:
    """Return whether another version of fedlocal holds the lock, or was killed holding it."""
    try:
        owner = (folder / LOCK).read_bytes()
    except FileNotFoundError:
        return False
    return owner != b"" and not owner.endswith(_format_version_suffix().encode())


def read_lock_version(folder: Path) -> str:
    """Return the fedlocal version and code digest in a folder's lock file; "" if unknown."""
    try:
        owner = (folder / LOCK).read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        return ""
    return owner.partition(" (fedlocal ")[2].removesuffix(")")


def _format_version_suffix() -> str:
    """Return the end of the text in the lock file; versions before 0.5 did not write it."""
    return f" (fedlocal {identify_code()})"


def is_in_use(folder: Path) -> bool:
    """Return whether a process holds the lock of a folder."""
    if fcntl is None:
        return False
    try:
        file = os.open(folder / LOCK, os.O_RDONLY)
    except FileNotFoundError:
        return False
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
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
    while fcntl is not None:
        file = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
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
    return None
