"""Write, replace and delete files safely: atomically, and with secrets kept from other users.

Windows refuses to replace or delete a file while another program has it open. Virus scanners,
indexers and synchronized folders open new files for moments, so these operations are retried.
"""

import errno
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from stat import S_IMODE
from tempfile import TemporaryDirectory
from time import sleep
from typing import Any

from fedlocal.utils.machine.systems import is_windows

# Free bytes below which a disk is full.
DISK_FULL_BYTES = 1 << 16
# Name prefix of unfinished files.
DRAFT_PREFIX = ".draft-"

# Seconds between the attempts.
PAUSES = (0.01, 0.05, 0.2, 0.5, 1.0, 1.0)

OWNER_ONLY_MODE = 0o600


def remove_interrupted_writes(folder: Path) -> None:
    """Delete the temporary `.draft-*` folders that interrupted atomic writes left under `folder`.

    The caller must hold the folder's lock, so that no other process is still writing to them.
    """
    for draft in folder.glob(f"**/{DRAFT_PREFIX}*"):
        shutil.rmtree(draft, ignore_errors=True)


def write_atomically(
    path: Path, content: bytes | str | Callable[[Path], Any], mode: int | None = None
) -> None:
    """Replace a file atomically: a crash leaves either the complete old or new content.

    Args:
        path: The file; its folder exists.
        content: Bytes, text (written as UTF-8, with its own line ends), or a function that writes
            to a path of the same suffix.
        mode: Permissions of the file; None for those of any new file. The content is never
            readable by others before they are set.

    >>> folder = getfixture("tmp_path")
    >>> write_atomically(folder / "a.txt", "one")
    >>> [(file.name, file.read_text()) for file in folder.iterdir()]
    [('a.txt', 'one')]
    """
    # The folder is private to this user and on the same file system, so the rename is atomic.
    with TemporaryDirectory(
        dir=path.parent, prefix=DRAFT_PREFIX, ignore_cleanup_errors=True
    ) as folder:
        draft = Path(folder, "draft").with_suffix(path.suffix)
        if isinstance(content, bytes):
            draft.write_bytes(content)
        elif isinstance(content, str):
            draft.write_text(content, encoding="utf-8", newline="")
        else:
            try:
                content(draft)
            except Exception as error:
                # Some libraries have errors of their own for a full disk.
                if shutil.disk_usage(draft.parent).free > DISK_FULL_BYTES:
                    raise
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(draft)) from error
            reset_file_permissions(Path(folder))
        if mode is not None:
            draft.chmod(mode)
        # Without fsync, a system crash could persist the rename but not the content.
        with draft.open("rb+") as file:
            os.fsync(file.fileno())
        replace_file(draft, path)


def fsync_folder(folder: Path) -> None:
    """Fsync a folder, if the system can, so that its new entries survive a power failure."""
    with suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def reset_file_permissions(folder: Path) -> None:
    """Give all files under a temporary folder the default permissions of a newly created file.

    Libraries such as safetensors write through a temporary file, and so leave a result that only
    its owner may read. The folder must be private to the caller.
    """
    # Reading the umask would change it for all threads, and would miss a folder's default ACL.
    probe = folder / f"{DRAFT_PREFIX}mode"
    probe.touch()
    mode = probe.stat().st_mode
    delete_file(probe)
    for path in folder.rglob("*"):
        # File systems without permissions show one mode for all files, and may refuse chmod.
        if path.is_file() and not path.is_symlink() and path.stat().st_mode != mode:
            path.chmod(S_IMODE(mode))


def replace_file(source: Path, target: Path) -> None:
    """Rename a file or folder, in place of any file `target`."""
    _retry_while_busy(partial(source.replace, target))


def delete_file(path: Path) -> None:
    """Delete a file, if it exists."""
    _retry_while_busy(partial(path.unlink, missing_ok=True))


def delete_folder(folder: Path) -> None:
    """Delete as much as possible of a folder, if it exists."""
    with suppress(OSError):
        _retry_while_busy(partial(shutil.rmtree, folder))
    shutil.rmtree(folder, ignore_errors=True)


def _retry_while_busy(operation: Callable[[], object]) -> None:
    for seconds in PAUSES if is_windows() else ():
        with suppress(PermissionError):
            operation()
            return
        sleep(seconds)
    operation()
