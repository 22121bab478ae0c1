"""Read and write the stored runs of the releases, which have one archive each.

An archive is unpacked once, into a folder that is named after its digest. All tests share that
folder, so a test copies the files that it changes.
"""

import hashlib
import json
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.paths import ROOT

RELEASED = ROOT / "tests/released"
UNPACKED = ROOT / ".pytest_cache/released"
ARCHIVE = "stored.tar.xz"


def find_stored(name: str) -> Path:
    """Return the path of a stored file or folder, such as "ffc7e1d/folders/finished"."""
    commit, _, inner = name.partition("/")
    return _unpack_once(commit) / inner


def list_stored(pattern: str) -> list[str]:
    """Return the sorted names for `find_stored` that match a pattern within any release."""
    names = []
    for archive in RELEASED.glob(f"*/{ARCHIVE}"):
        commit = archive.parent.name
        folder = find_stored(commit)
        paths = (path.relative_to(folder) for path in folder.glob(pattern))
        names += [f"{commit}/{path.as_posix()}" for path in paths]
    return sorted(names)


def read_format(name: str) -> int:
    """Return the storage format of the release that a name for `find_stored` belongs to."""
    origin = find_stored(f"{name.partition('/')[0]}/folders/finished/origin.json")
    return json.loads(origin.read_text()).get("format", 1)


def read_batch_order(name: str) -> str:
    """Return the default order of batches in the release that a name belongs to."""
    return "round" if read_format(name) < 8 else "auto"


@contextmanager
def replace_stored(name: str) -> Iterator[Path]:
    """Yield an empty folder, whose files then replace a folder such as "ffc7e1d/folders"."""
    commit, inner = name.split("/", 1)
    with TemporaryDirectory() as place:
        yield Path(place)
        added = _read_folder(Path(place))
    archive = RELEASED / commit / ARCHIVE
    earlier = _read_archive(archive) if archive.exists() else {}
    files = {file: data for file, data in earlier.items() if not file.startswith(f"{inner}/")}
    files |= {f"{inner}/{file}": data for file, data in added.items()}
    archive.parent.mkdir(exist_ok=True)
    archive.write_bytes(_pack(files))
    _unpack_once.cache_clear()


def unpack(archive: Path) -> Path:
    """Return a folder with the files of an archive. Several processes may call this at once."""
    digest = hashlib.sha256(archive.read_bytes()).hexdigest()
    folder = UNPACKED / digest[:16]
    if folder.exists():
        return folder
    UNPACKED.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=UNPACKED) as place:
        draft = Path(place, "draft")
        _write_folder(draft, _read_archive(archive))
        try:
            draft.rename(folder)
        except OSError:
            # Another process may have been faster; its folder is complete too.
            if not folder.exists():
                raise
    return folder


@cache
def _unpack_once(commit: str) -> Path:
    return unpack(RELEASED / commit / ARCHIVE)


def _read_folder(folder: Path) -> dict[str, bytes]:
    paths = (path for path in folder.rglob("*") if path.is_file() and path.suffix != ".pyc")
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}


def _write_folder(folder: Path, files: dict[str, bytes]) -> None:
    for name, data in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)


def _read_archive(archive: Path) -> dict[str, bytes]:
    with tarfile.open(archive, encoding="utf-8") as tar:
        return {member.name: tar.extractfile(member).read() for member in tar}


def _pack(files: dict[str, bytes]) -> bytes:
    """Return an archive that depends only on the files' names and bytes."""
    packed = BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz", encoding="utf-8") as tar:
        for name, data in sorted(files.items()):
            # A new member has no owner, and its time is 0.
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, BytesIO(data))
    return packed.getvalue()
