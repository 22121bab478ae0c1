"""`fedlocal-deploy status` at a site, which reads only the node's folder."""

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.flower.deploy.running_service import find_supernode, format_restart_advice
from fedlocal.utils.files.run_layout import EVENTS, SITE_MODEL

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
