"""Store the Flower app of a submitted run, so that every restart runs the same code."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import tomli_w

from fedlocal.flower.app_bundle import CLIENT_APP, SERVER_APP
from fedlocal.flower.deploy.machine_settings import SUPERLINK_SETTINGS
from fedlocal.utils.files.reading import read_toml
from fedlocal.utils.files.run_layout import ORIGIN

PYPROJECT = "pyproject.toml"
# Keys of the run configuration that the manager sets. They enter every app's hash.
RUN_CONFIG_KEYS = ("overrides", "folder", "directory", "sites")
# The files that Flower sends to the nodes, and its limit on their size.
SUFFIXES = (".py", ".json", ".yaml", ".yml", ".toml", ".md")
MAX_APP_BYTES = 10 << 20
# Files that mark a subfolder as no part of an app: an environment, a SuperLink's folder, a run.
_NON_APP_MARKERS = ("pyvenv.cfg", SUPERLINK_SETTINGS, ORIGIN)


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
