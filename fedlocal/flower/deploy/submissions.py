"""The runs that `fedlocal-deploy run` has submitted, stored in the SuperLink's folder.

submitted/ID/         one for each run folder
  submission.json     the run's settings and state
  app/                the Flower app, as it was when the run was submitted
"""

import json
import os
import shutil
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from functools import cache
from hashlib import sha256
from os import fsencode
from pathlib import Path
from time import time
from typing import Any, Literal

import tomli_w

from fedlocal.flower.deploy.machine_settings import SUPERLINK_SETTINGS
from fedlocal.flower.host.app_bundle import CLIENT_APP, SERVER_APP
from fedlocal.migrations import FORMAT, read_stored
from fedlocal.utils.files.reading import FileRefused, read_toml, wrap_parse_errors
from fedlocal.utils.files.run_layout import ORIGIN
from fedlocal.utils.files.writing import OWNER_ONLY_MODE, write_atomically
from fedlocal.utils.text import escape_control_characters

SUBMITTED = "submitted"
SUBMISSION_FILE = "submission.json"

State = Literal["queued", "running", "finished", "stopped", "failed"]

PYPROJECT = "pyproject.toml"
# Keys of the run configuration that the manager sets. They enter every app's hash.
RUN_CONFIG_KEYS = ("overrides", "folder", "directory", "sites")
# The files that Flower sends to the nodes, and its limit on their size.
SUFFIXES = (".py", ".json", ".yaml", ".yml", ".toml", ".md")
MAX_APP_BYTES = 10 << 20
# Files that mark a subfolder as no part of an app: an environment, a SuperLink's folder, a run.
_NON_APP_MARKERS = ("pyvenv.cfg", SUPERLINK_SETTINGS, ORIGIN)


@dataclass
class Submission:
    """The stored settings and state of a run that `fedlocal-deploy run` has queued.

    Each start or restart of the run on Flower is one attempt. While the run is queued or running,
    only the SuperLink's `RunManager` changes this record.

    Attributes:
        folder: Absolute path of the run's folder.
        overrides: Its Hydra overrides.
        directory: The directory that relative paths in the overrides refer to.
        state: The stage of its life cycle.
        message: Why it has failed, or why its last attempt ended.
        run_id: Flower's id of its latest attempt; 0 before the first.
        starts: Number of attempts since the last completed round.
        rounds: Number of completed rounds at the start of the latest attempt.
        resumes: Whether it has failed for lack of sites, and resumes when the SuperLink starts.
        submitted: Time of the submission, in seconds since 1970.
    """

    folder: str
    overrides: list[str]
    directory: str
    state: State = "queued"
    message: str = ""
    run_id: int = 0
    starts: int = 0
    rounds: int = 0
    resumes: bool = False
    submitted: float = field(default_factory=time)

    @property
    def is_active(self) -> bool:
        """True if the run is queued or running."""
        return self.state in ("queued", "running")


def locate_submission(superlink_folder: Path, run_folder: str) -> Path:
    """Return the subfolder of the SuperLink's folder that holds a submitted run's state and code.

    The run is identified by `run_folder`, the absolute path of its output folder.
    """
    return superlink_folder / SUBMITTED / sha256(fsencode(run_folder)).hexdigest()[:16]


def save_submission(superlink_folder: Path, submission: Submission) -> None:
    """Write a submitted run's settings and state to its existing subfolder of `superlink_folder`.

    Only the owner can read the file, because the settings may contain a secret seed.
    """
    text = json.dumps({"format": FORMAT} | asdict(submission), indent=1) + "\n"
    file = locate_submission(superlink_folder, submission.folder) / SUBMISSION_FILE
    write_atomically(file, text, OWNER_ONLY_MODE)


def load_submission(superlink_folder: Path, run_folder: str) -> Submission | None:
    """Load the settings and state of the submitted run whose output folder is `run_folder`.

    `superlink_folder` is the SuperLink's folder. The result is None if no such run was submitted
    or, with a warning, if its file is invalid.
    """
    return _read_submission(locate_submission(superlink_folder, run_folder) / SUBMISSION_FILE)


def load_submissions(superlink_folder: Path) -> list[Submission]:
    """Load the settings and state of all submitted runs from a SuperLink's folder, oldest first.

    Invalid files are skipped with a warning.
    """
    files = (superlink_folder / SUBMITTED).glob(f"*/{SUBMISSION_FILE}")
    return sorted(filter(None, map(_read_submission, files)), key=lambda one: one.submitted)


def _read_submission(path: Path) -> Submission | None:
    """Read a submission.json; return None if it is missing or, with a warning, invalid."""
    if not path.exists():
        return None
    try:
        with wrap_parse_errors(path, "a submitted run", "submit the run again"):
            return Submission(**read_stored("command", path))
    except FileRefused as error:
        warn_once(str(error))
        return None


@cache
def warn_once(text: str) -> None:
    """Print a warning to stderr, unless this process has printed the same warning before.

    The loop that polls the submitted runs would otherwise repeat it every time.
    """
    print(f"fedlocal-deploy: {escape_control_characters(text)}", file=sys.stderr, flush=True)


def store_app(source: Path | None, destination: Path) -> None:
    """Write a Flower app with a copy of the user's code to `destination`, replacing its content.

    `source` is the folder with that code, or None if there is no user code. The app's
    pyproject.toml is generated, or completed if `source` has one.

    Raises:
        FileNotFoundError: The source is not a folder.
        ValueError: It is too large, or its pyproject.toml is invalid.
    """
    files = [] if source is None else _collect_app_files(source)
    user_file = None if source is None else source / PYPROJECT
    project = _fill_pyproject_defaults(
        read_toml(user_file) if user_file is not None and user_file.exists() else {}
    )
    shutil.rmtree(destination, ignore_errors=True)
    destination.mkdir(parents=True)
    for file in files:
        assert source is not None
        (destination / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source / file, destination / file)
    (destination / PYPROJECT).write_text(tomli_w.dumps(project), encoding="utf-8", newline="")


def _fill_pyproject_defaults(pyproject: dict[str, Any]) -> dict[str, Any]:
    """Return a parsed pyproject.toml with defaults for the entries that a Flower app needs.

    These are the project metadata, fedlocal's ServerApp and ClientApp, and the run config keys that
    are set when the run starts.
    """
    defaults = {"name": "fedlocal-run", "version": "1.0.0", "description": "A run of fedlocal"}
    project = defaults | {"license": "Apache-2.0"} | pyproject.get("project", {})
    tool = pyproject.get("tool", {})
    components = {"serverapp": SERVER_APP, "clientapp": CLIENT_APP}
    app = {"publisher": "fedlocal", "components": components} | tool.get("flwr", {}).get("app", {})
    app["config"] = dict.fromkeys(RUN_CONFIG_KEYS, "") | app.get("config", {})
    return pyproject | {"project": project, "tool": tool | {"flwr": {"app": app}}}


def _collect_app_files(source: Path) -> list[Path]:
    """List the code and config files to copy from a user's app folder, as relative paths.

    Raises:
        FileNotFoundError: `source` is not a folder.
        ValueError: The files together exceed Flower's size limit for an app.
    """
    if not source.is_dir():
        raise FileNotFoundError(f"--app {source}: there is no such folder")
    files = list[Path]()
    size = 0
    for file in _walk_app_files(source):
        files.append(file.relative_to(source))
        if (size := size + file.stat().st_size) > MAX_APP_BYTES:
            raise ValueError(
                f"--app {source}: its files of the types {', '.join(SUFFIXES)} have more than"
                f" {MAX_APP_BYTES >> 20} MB; give a folder that holds only your code"
            )
    return files


def _walk_app_files(source: Path) -> Iterator[Path]:
    """Yield the code, config and Markdown files in a user's app folder, recursively.

    Hidden folders, virtual environments, SuperLink folders and runs' output folders are skipped.
    """
    for folder, subfolders, names in os.walk(source):
        subfolders[:] = [
            name
            for name in subfolders
            if not name.startswith(".")
            and not any(Path(folder, name, f).exists() for f in _NON_APP_MARKERS)
        ]
        wanted = (name for name in names if name.endswith(SUFFIXES) or name == ".gitignore")
        yield from (Path(folder, name) for name in wanted)
