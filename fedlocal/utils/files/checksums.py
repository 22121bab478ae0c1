"""Checksums of the files in a folder, in the format of sha256sum: `sha256sum -c SHA256SUMS`."""

import hashlib
import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from fedlocal.utils.files.reading import FileRefused, require_regular_file
from fedlocal.utils.files.run_layout import CHECKSUMS, CLIENT_MODELS, EVENTS, WARNINGS
from fedlocal.utils.files.writing import write_atomically


def write_checksums(folder: Path, pending_files: Mapping[str, bytes]) -> None:
    """Write a SHA256SUMS file for the files in a run's folder, except hidden files and logs.

    Of its subfolders, only those with LoRA adapters or with the clients' models are covered.
    `pending_files` has the contents of files that the caller will write afterwards, by name.
    """
    paths = [*folder.glob("[!.]*"), *folder.glob("adapter*/adapter_*")]
    paths += folder.glob(f"{CLIENT_MODELS}*/*")
    names = {path.relative_to(folder).as_posix() for path in paths if path.is_file()}
    names -= {*pending_files, CHECKSUMS, EVENTS, WARNINGS}
    digests = {name: hash_file(folder / name) for name in names}
    digests |= {name: hashlib.sha256(data).hexdigest() for name, data in pending_files.items()}
    lines = [f"{digest}  {name}\n" for name, digest in sorted(digests.items())]
    write_atomically(folder / CHECKSUMS, "".join(lines))


def update_checksums(folder: Path, file_names: Collection[str]) -> None:
    """Recompute the entries of the named files in a folder's SHA256SUMS, after rewriting them.

    Other entries stay unchanged, and none are added. Without a SHA256SUMS file, nothing happens.
    """
    path = folder / CHECKSUMS
    if not path.exists():
        return
    lines = require_regular_file(path).read_text(encoding="utf-8").splitlines(keepends=True)
    renewed = [
        f"{hash_file(folder / name)}  {name}\n"
        if (name := line[66:].rstrip("\n")) in file_names
        else line
        for line in lines
    ]
    if renewed != lines:
        write_atomically(path, "".join(renewed))


def verify_checksum(path: Path, *other_digests: str) -> None:
    """Verify a file against the SHA256SUMS in its folder; do nothing if there is no SHA256SUMS.

    The list may also have one of `other_digests` for the file.

    Raises:
        FileRefused: The file is missing, is not listed, or does not match its checksum.
    """
    sums = path.with_name(CHECKSUMS)
    if not sums.exists():
        return
    lines = require_regular_file(sums).read_text(encoding="utf-8", errors="replace").splitlines()
    known = {line[66:]: line[:64] for line in lines}
    if not path.is_file() or known.get(path.name) not in (hash_file(path), *other_digests):
        raise FileRefused(
            f"{path} has changed since its run wrote it (see `sha256sum -c {CHECKSUMS}`); restore"
            f" it, or remove {CHECKSUMS} to use it anyway"
        )


def digest_json(content: Mapping[str, Any]) -> str:
    """Return the SHA-256 of a mapping's JSON, whatever the order of its keys."""
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()


def hash_file(path: Path) -> str:
    """Return the SHA-256 digest of a file's contents, in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
