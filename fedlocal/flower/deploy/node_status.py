"""Find the running SuperLink or SuperNode of a folder, and show a site's status from its folder."""

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.flower.deploy.submissions import SUBMITTED
from fedlocal.flower.deploy.superlink_and_supernode import get_flower_home
from fedlocal.flower.protocol.code_digest import list_source_files
from fedlocal.utils.files.folder_lock import is_folder_locked, read_lock_version
from fedlocal.utils.files.run_layout import EVENTS, SITE_MODEL
from fedlocal.utils.package_shadowing import INSTALL_ROOT
from fedlocal.utils.source_code import get_version_with_source_hash

# Lines of the log that are shown.
MAX_LOG_LINES = 10


def read_node_status(node_folder: Path) -> dict[str, Any]:
    """Collect the JSON-serializable report of `fedlocal-deploy status` for a node's folder.

    The report has the site's name, the SuperLink's address, whether the SuperNode is running or
    needs a restart, the folders of the saved models, and the last lines of the event log.
    """
    settings = load_node_settings(node_folder)
    events = []
    config = settings.node_config
    home = Path(str(config.get("site-folder") or node_folder))
    with (
        suppress(FileNotFoundError),
        (home / EVENTS).open(encoding="utf-8", errors="replace") as log,
    ):
        events = [line.rstrip("\n") for line in deque(log, MAX_LOG_LINES)]
    service = find_supernode(node_folder)
    return {
        "site": str(config.get("site-name", config.get("partition-id", ""))),
        "superlink": settings.superlink,
        "supernode_is_running": service is not None,
        "restart_advice": format_restart_advice(service) or None,
        "models": sorted(str(file.parent) for file in home.glob(f"models/**/{SITE_MODEL}")),
        "events": events,
    }


def format_node_status(status: dict[str, Any]) -> Iterator[str]:
    """Yield the lines that `fedlocal-deploy status` prints for a node's status report."""
    state = "running" if status["supernode_is_running"] else "not running"
    yield f"site {status['site']}: the SuperNode is {state}; its SuperLink is {status['superlink']}"
    if status["restart_advice"]:
        yield status["restart_advice"]
    yield from (f"model: {folder}" for folder in status["models"])
    yield ""
    yield from status["events"] or ["no round has been logged"]


class RunningServiceInfo(NamedTuple):
    """The kind and code version of a running SuperLink or SuperNode.

    Attributes:
        name: "SuperLink" or "SuperNode".
        version: The fedlocal version that it runs, from `get_version_with_source_hash`; "" if
            unknown.
        is_outdated: True if other code has been installed since it started.
    """

    name: str
    version: str
    is_outdated: bool


def find_superlink(folder: Path) -> RunningServiceInfo | None:
    """Describe the running SuperLink that was started for this folder; None if there is none."""
    return _find_service("SuperLink", folder, folder / SUBMITTED)


def find_supernode(folder: Path) -> RunningServiceInfo | None:
    """Describe the running SuperNode that was started for this folder; None if there is none."""
    return _find_service("SuperNode", folder, folder)


def format_restart_advice(service: RunningServiceInfo | None) -> str:
    """Return advice to restart a SuperLink or SuperNode that runs outdated code; otherwise ""."""
    if service is None or not service.is_outdated:
        return ""
    running = f"fedlocal {service.version}" if service.version else "an earlier installation"
    return (
        f"the {service.name} still runs {running}, and fedlocal {get_version_with_source_hash()} is"
        f" installed; restart the {service.name} (docs/deploy/upgrade.md)"
    )


def _find_service(name: str, folder: Path, lock_dir: Path) -> RunningServiceInfo | None:
    """Describe the running SuperLink or SuperNode of a folder; return None if there is none.

    Args:
        name: "SuperLink" or "SuperNode".
        folder: The folder for which the service was started.
        lock_dir: The folder that the service locks while it runs. If it is not locked, the system's
            processes are searched instead.
    """
    if is_folder_locked(lock_dir):
        version = read_lock_version(lock_dir)
        return RunningServiceInfo(
            name, version, version not in ("", get_version_with_source_hash())
        )
    # A node holds no lock if its folder is read-only.
    started = _find_start_time(f"flower-{name.lower()}", folder)
    if started is None:
        return None
    installed = max((INSTALL_ROOT / file).stat().st_mtime for file in list_source_files())
    return RunningServiceInfo(name, "", started < installed)


def _find_start_time(program: str, folder: Path) -> float | None:
    """Return the Unix start time of the Flower program that is running for a machine's folder.

    `program` is a name such as "flower-supernode". The result is None if this user can see no such
    process whose FLWR_HOME belongs to `folder`.
    """
    home = get_flower_home(folder).resolve()
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError, KeyError):
            is_program = any(Path(word).name == program for word in process.cmdline())
            if is_program and Path(process.environ()["FLWR_HOME"]).resolve() == home:
                return process.create_time()
    return None
