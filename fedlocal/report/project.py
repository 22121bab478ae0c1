"""Record the folder that holds a sweep's code and data, and find it after a copy or a move."""

import os
import re
from collections.abc import Iterable, Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

from fedlocal.report.plan import Project
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.known_keys import DOTTED_NAME, Role, has_role, is_builtin_target
from fedlocal.settings.overrides import SEARCH_PATH

# A file is recognized by its size and this many bytes. Each run compares all that it reads.
_DIGESTED_BYTES = 1 << 20
# It holds downloads, which every project can repeat.
_DOWNLOADS_KEY = "dataset.root"


def describe_project(root: Path, folder: Path, settings: Iterable[tuple[str, Any]]) -> Project:
    """Return the project of the run or sweep in `folder`, with the files that its settings name."""
    names = set[str]()
    for key, value in settings:
        is_output = key.startswith("hydra") or has_role(key, Role.FREE) or key == _DOWNLOADS_KEY
        texts = [str(value), *re.split(r"file://|[][,'\"]+", str(value))]
        for text in texts if key == SEARCH_PATH or not is_output else ():
            if DOTTED_NAME.fullmatch(text) and not is_builtin_target(text):
                names |= {(top := text.partition(".")[0]), f"{top}.py"}
            if (not key.endswith("_target_") and re.search("[./]", text)) or key.endswith("path"):
                names.add(text)
    # While the original is gone, its copy tells which names are files.
    source = root if root.is_dir() else Path.cwd()
    relative = (name for name in sorted(names) if name and not os.path.isabs(name))
    files = {name: one for name in relative if (one := _digest_input(source / name)) is not None}
    path = Path(os.path.normpath(root / folder))
    inside = path.relative_to(root).as_posix() if path.is_relative_to(root) else None
    return Project(str(root), inside, files)


def drop_root(overrides: Iterable[str], root: Path) -> list[str]:
    """Return overrides in which the folders of option files are relative to their project."""
    return [one.replace(f"file://{root}{os.sep}", "file://") for one in overrides]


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
    return Path.cwd() if is_recorded or not _list_differing_files(project.files) else None


def check_working_directory(folder: Path, project: Project) -> None:
    """Raise ConfigError unless the working directory is a sweep's project, or has its files."""
    if find_root(folder, project) != Path.cwd() and (names := _list_differing_files(project.files)):
        raise ConfigError(
            f"the sweep in {folder} was run from {project.root}, and here {', '.join(names)}"
            f" {'are' if names[1:] else 'is'} missing or different; give the command in that"
            " project, or in a copy of it"
        )


def _list_differing_files(files: Mapping[str, str]) -> list[str]:
    """Return the recorded files that the working directory lacks, or has with other contents."""
    return [name for name, digest in files.items() if _digest_input(Path(name)) != digest]


def _digest_input(path: Path) -> str | None:
    """Return the digest of a file; "" for a folder, and None if there is neither."""
    if not os.path.isfile(path):
        return "" if os.path.isdir(path) else None
    with path.open("rb") as file:
        return sha256(b"%d " % path.stat().st_size + file.read(_DIGESTED_BYTES)).hexdigest()
