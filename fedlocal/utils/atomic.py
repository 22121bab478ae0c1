"""Write files atomically."""

import errno
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from stat import S_IMODE
from tempfile import TemporaryDirectory
from typing import Any

# Free bytes below which a disk is full.
FULL = 1 << 16
# Begin of the names of unfinished files.
DRAFT = ".draft-"


def remove_drafts(folder: Path) -> None:
    """Remove unfinished files of a killed process. The caller must hold the folder's lock."""
    for draft in folder.glob(f"**/{DRAFT}*"):
        shutil.rmtree(draft, ignore_errors=True)


def write_atomically(
    path: Path, content: bytes | str | Callable[[Path], Any], mode: int | None = None
) -> None:
    """Replace a file in one step: a crash leaves the old one or the new one, whole.

    Args:
        path: The file; its folder exists.
        content: Bytes, text (written as UTF-8), or a function that writes to a path of the same
            suffix.
        mode: Permissions of the file; None for those of any new file. The content is never
            readable by others before they are set.

    >>> folder = getfixture("tmp_path")
    >>> write_atomically(folder / "a.txt", "one")
    >>> [(file.name, file.read_text()) for file in folder.iterdir()]
    [('a.txt', 'one')]
    """
    # The folder is this user's alone, and in the same file system, where a rename is one step.
    with TemporaryDirectory(dir=path.parent, prefix=DRAFT) as folder:
        draft = Path(folder, "draft").with_suffix(path.suffix)
        if isinstance(content, bytes):
            draft.write_bytes(content)
        elif isinstance(content, str):
            draft.write_text(content, encoding="utf-8")
        else:
            _write(content, draft)
            apply_umask(Path(folder))
        if mode is not None:
            draft.chmod(mode)
        # Otherwise a system that fails may have the new name and not yet the content.
        with draft.open("rb+") as file:
            os.fsync(file.fileno())
        draft.replace(path)


def sync_folder(folder: Path) -> None:
    """Make a folder's new names survive a power failure, on systems that can sync a folder."""
    with suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def apply_umask(drafts: Path) -> None:
    """Give all files in a private folder of drafts the permissions of any new file there.

    Libraries such as safetensors rename a temporary file, which only its owner may read.
    """
    # Reading the umask would change it for all threads, and would miss a folder's default ACL.
    probe = drafts / f"{DRAFT}mode"
    probe.touch()
    mode = probe.stat().st_mode
    probe.unlink()
    for path in drafts.rglob("*"):
        # File systems without permissions show one mode for all files, and may refuse chmod.
        if path.is_file() and not path.is_symlink() and path.stat().st_mode != mode:
            path.chmod(S_IMODE(mode))


def _write(content: Callable[[Path], Any], path: Path) -> None:
    """Call a function that writes a file.

    Raises:
        OSError: The disk is full, for which some libraries have errors of their own.
    """
    try:
        content(path)
    except Exception as error:
        if shutil.disk_usage(path.parent).free > FULL:
            raise
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path)) from error
