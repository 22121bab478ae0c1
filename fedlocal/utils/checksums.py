"""Checksums of the files in a folder, in the format of sha256sum: `sha256sum -c SHA256SUMS`."""

import hashlib
from collections.abc import Collection, Mapping
from pathlib import Path

from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.reading import FileRefused
from fedlocal.utils.run_layout import CHECKSUMS, CLIENT_MODELS, EVENTS, WARNINGS


def write_checksums(folder: Path, planned: Mapping[str, bytes]) -> None:
    """Write the checksums of all files in the folder, except for hidden ones and the logs.

    Args:
        folder: The folder; its subfolders are left out, except for those of adapters and of
            the clients' models.
        planned: Contents of files that will be written afterwards, by name.
    """
    paths = [*folder.glob("[!.]*"), *folder.glob("adapter*/adapter_*")]
    paths += folder.glob(f"{CLIENT_MODELS}*/*")
    names = {path.relative_to(folder).as_posix() for path in paths if path.is_file()}
    names -= {*planned, CHECKSUMS, EVENTS, WARNINGS}
    digests = {name: _hash_file(folder / name) for name in names}
    digests |= {name: hashlib.sha256(content).hexdigest() for name, content in planned.items()}
    lines = [f"{digest}  {name}\n" for name, digest in sorted(digests.items())]
    write_atomically(folder / CHECKSUMS, "".join(lines))


def renew_checksums(folder: Path, names: Collection[str]) -> None:
    """Renew the checksums of files that were written again; all others stay as they are."""
    path = folder / CHECKSUMS
    if not path.exists():
        return
    lines = path.read_text(encoding="utf-8").splitlines(keepends=True)
    renewed = [
        f"{_hash_file(folder / name)}  {name}\n"
        if (name := line[66:].rstrip("\n")) in names
        else line
        for line in lines
    ]
    if renewed != lines:
        write_atomically(path, "".join(renewed))


def check_unchanged(path: Path) -> None:
    """Compare a file with its checksum; a folder without checksums has nothing to compare.

    Raises:
        FileRefused: The file has changed.
    """
    sums = path.with_name(CHECKSUMS)
    if not sums.exists():
        return
    known = {
        line[66:]: line[:64]
        for line in sums.read_text(encoding="utf-8", errors="replace").splitlines()
    }
    if not path.is_file() or known.get(path.name, "") != _hash_file(path):
        raise FileRefused(
            f"{path} has changed since its run wrote it (see `sha256sum -c {CHECKSUMS}`); restore"
            f" it, or remove {CHECKSUMS} to use it anyway"
        )


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
