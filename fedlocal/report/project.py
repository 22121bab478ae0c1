"""Find the folder that holds a sweep's code and data now, also after it was copied or moved."""

import os
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path

from fedlocal.report.plan import Project

# A file is recognized by its size and this many bytes. Each run compares all that it reads.
_DIGESTED_BYTES = 1 << 20


def find_root(folder: Path, project: Project) -> Path | None:
    """Return the project in which a folder lies now, or else a working directory that fits."""
    recorded, folder = Path(project.root), Path(os.path.abspath(folder))
    if project.inside is not None:
        depth = len(Path(project.inside).parts)
        around = Path(*folder.parts[: max(1, len(folder.parts) - depth)])
        if project.files and all(os.path.exists(around / name) for name in project.files):
            return around.resolve()
        if any(one.resolve() == recorded for one in (folder, *folder.parents)):
            return recorded
    is_recorded = Path.cwd() == recorded
    return Path.cwd() if is_recorded or not list_differing_files(project.files) else None


def list_differing_files(files: Mapping[str, str]) -> list[str]:
    """Return the recorded files that the working directory lacks, or has with other contents."""
    return [name for name, digest in files.items() if digest_input(Path(name)) != digest]


def digest_input(path: Path) -> str | None:
    """Return the digest of a file; "" for a folder, and None if there is neither."""
    if not os.path.isfile(path):
        return "" if os.path.isdir(path) else None
    with path.open("rb") as file:
        return sha256(b"%d " % path.stat().st_size + file.read(_DIGESTED_BYTES)).hexdigest()
