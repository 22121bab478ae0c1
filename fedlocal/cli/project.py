"""Record and enter the one folder from which a run or a sweep takes its code, data and options."""

import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from fedlocal.cli.failures import print_notice
from fedlocal.report.plan import Project
from fedlocal.report.project import digest_input, find_root, list_differing_files
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.known_keys import DOTTED_NAME, Role, has_role, is_builtin_target
from fedlocal.settings.overrides import SEARCH_PATH

# It holds downloads, which every project can repeat.
_DOWNLOADS_KEY = "dataset.root"


def describe_project(root: Path, folder: Path, settings: Iterable[tuple[str, Any]]) -> Project:
    """Return the project of the run or sweep in `folder`, with the files that its settings name."""
    names = set[str]()
    for key, value in settings:
        is_input = not (
            key.startswith("hydra") or has_role(key, Role.FREE) or key == _DOWNLOADS_KEY
        )
        texts = [str(value), *re.split(r"file://|[][,'\"]+", str(value))]
        for text in texts if is_input or key == SEARCH_PATH else ():
            if DOTTED_NAME.fullmatch(text) and not is_builtin_target(text):
                names |= {(top := text.partition(".")[0]), f"{top}.py"}
            if (not key.endswith("_target_") and re.search("[./]", text)) or key.endswith("path"):
                names.add(text)
    # While the original is gone, its copy tells which names are files.
    source = root if root.is_dir() else Path.cwd()
    relative = (name for name in sorted(names) if name and not os.path.isabs(name))
    files = {name: one for name in relative if (one := digest_input(source / name)) is not None}
    path = Path(os.path.normpath(root / folder))
    inside = path.relative_to(root).as_posix() if path.is_relative_to(root) else None
    return Project(str(root), inside, files)


def drop_root(overrides: Iterable[str], root: Path) -> list[str]:
    """Return overrides in which the folders of option files are relative to their project."""
    return [one.replace(f"file://{root}{os.sep}", "file://") for one in overrides]


def enter_root(root: Path) -> None:
    """Make a project's folder the working directory, and the source of the user's modules."""
    if root != (former := Path.cwd()):
        print_notice(f"code and data come from {root}")
        if str(former) in sys.path:
            sys.path.insert(sys.path.index(str(former)), str(root))
        os.chdir(root)


def check_working_directory(folder: Path, project: Project) -> None:
    """Raise ConfigError unless the working directory is a sweep's project, or has its files."""
    if find_root(folder, project) != Path.cwd() and (names := list_differing_files(project.files)):
        raise ConfigError(
            f"the sweep in {folder} was run from {project.root}, and here {', '.join(names)}"
            f" {'are' if names[1:] else 'is'} missing or different; give the command in that"
            " project, or in a copy of it"
        )
