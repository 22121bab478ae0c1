"""`fedlocal-deploy status`: the runs and the sites of a SuperLink, or the state of a node.

It also finds the running SuperLink or SuperNode of a folder, and tells whether its code is current.
"""

import csv
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import psutil

from fedlocal.flower.deploy import folders
from fedlocal.flower.deploy.certificates import ssh_to_pem
from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.flower.deploy.submissions import SUBMITTED, Submission, load_submissions
from fedlocal.flower.deploy.superlink_and_supernode import get_flower_home
from fedlocal.flower.host.software import list_source_files
from fedlocal.flower.protocol.sites import load_site_activity, load_sites
from fedlocal.migrations import read_stored
from fedlocal.utils.files.folder_lock import is_folder_locked, read_lock_version
from fedlocal.utils.files.run_layout import EVENTS, METRICS_CSV, ORIGIN, SITE_MODEL
from fedlocal.utils.imports import INSTALL_ROOT
from fedlocal.utils.source_code import get_version_with_source_hash

if TYPE_CHECKING:
    from fedlocal.flower.deploy.control_api import ControlApi


# Endings of the names of the metrics that the text shows; the JSON has all.
SHOWN_METRIC_SUFFIXES = (
    "_loss",
    "_accuracy",
    "_accuracy_mean",
    "_auroc",
    "_auroc_mean",
    "_r2",
    "_file_units",
    "_file_units_mean",
    "epsilon",
)

# Lines of the log that are shown.
MAX_LOG_LINES = 10


def read_superlink_status(superlink_folder: Path, api: ControlApi) -> dict[str, Any]:
    """Collect the JSON-serializable report of `fedlocal-deploy status` for a SuperLink's folder.

    The report says whether the SuperLink is running and which sites are connected. It describes all
    active runs, or the most recent run if none is active.
    """
    submissions = load_submissions(superlink_folder)
    shown = [one for one in submissions if one.is_active] or submissions[-1:]
    try:
        online = [key.strip() for key in api.list_online_keys()]
    except ConnectionError:
        online = None
    sites = [site for one in submissions for site in load_sites(Path(one.folder))]
    versions = {site.name: site.version for site in sites if site.version}
    last_answers = dict(sorted((site.name, site.last_answer) for site in sites))
    updates, open_since = _read_site_activity(shown)
    keys = {
        key.stem: ssh_to_pem(key.read_bytes()).strip()
        for key in folders.list_public_key_files(superlink_folder)
    }
    # With --insecure the nodes connect with keys of their own making.
    is_known = online is not None and {*online} <= {*keys.values()}
    return {
        "superlink_is_running": online is not None,
        "restart_advice": format_restart_advice(find_superlink(superlink_folder)) or None,
        "runs": [*map(_read_run_status, shown)],
        "sites": [
            {
                "name": name,
                "connected": keys.get(name) in (online or ()) if is_known else None,
                "last_answer": last_answers.get(name) or None,
                "version": versions.get(name),
                "updates": None if updates is None else updates[name],
                "request_open_since": None if online is None else open_since.get(name),
            }
            for name in folders.list_site_names(superlink_folder)
        ],
    }


def read_latest_metrics(folder: Path) -> dict[str, float]:
    """Return the latest finite value of each metric of a run; {} before its first round."""
    values: dict[str, float] = {}
    with suppress(FileNotFoundError), (folder / METRICS_CSV).open(encoding="utf-8") as file:
        # The run may be writing the last line.
        for row in csv.DictReader(line for line in file if line.endswith("\n")):
            for key, text in row.items():
                with suppress(TypeError, ValueError):
                    if isfinite(value := float(text)):
                        values[key] = int(text) if text.isdecimal() else value
    return values


def format_superlink_status(status: dict[str, Any]) -> Iterator[str]:
    """Yield the lines that `fedlocal-deploy status` prints about a SuperLink's runs and sites."""
    if not status["superlink_is_running"]:
        yield "the SuperLink is not running, or is still starting"
    if status["restart_advice"]:
        yield status["restart_advice"]
    if not status["runs"]:
        yield "no run has been submitted"
    for run in status["runs"]:
        done = f", {run['round']} of {run['rounds']} rounds done"
        rounds = ", before its first round" if run["rounds"] is None else done
        yield f"run {run['folder']}: {run['state']}{rounds}"
        metrics = [
            f"{k} {v:.4g}" for k, v in run["metrics"].items() if k.endswith(SHOWN_METRIC_SUFFIXES)
        ]
        waiting = run["waiting_for"] and f"waiting for {', '.join(run['waiting_for'])}"
        yield from (f"  {line}" for line in (", ".join(metrics), waiting, run["message"]) if line)
    words = {True: "yes", False: "no", None: "unknown"}
    rows = [
        [
            one["name"],
            words[one["connected"]],
            one["last_answer"] or "never",
            one["version"] or "-",
            "-" if one["updates"] is None else str(one["updates"]),
            one["request_open_since"] or "-",
        ]
        for one in status["sites"]
    ]
    yield ""
    header = ["site", "connected", "last answer", "version", "updates", "request open since"]
    yield from _format_table([header, *rows])


def _read_site_activity(runs: Sequence[Submission]) -> tuple[Counter[str] | None, dict[str, str]]:
    """Return each site's updates in these runs, if any counts them, and its oldest open request."""
    counts = []
    requests = []
    for run in runs:
        activity = load_site_activity(Path(run.folder))
        if activity.updates is not None:
            counts.append(Counter(activity.updates))
        if run.state == "running":
            requests += activity.open_since.items()
    updates = sum(counts, Counter[str]()) if counts else None
    return updates, dict(sorted(requests, reverse=True))


def _read_run_status(submission: Submission) -> dict[str, Any]:
    """Return a submitted run's state, progress, latest metrics and the sites that it waits for."""
    folder = Path(submission.folder)
    metrics = read_latest_metrics(folder)
    origin = folder / ORIGIN
    config = read_stored("origin", origin)["config"] if origin.exists() else {}
    sites = load_sites(folder) if submission.is_active else []
    return {
        "folder": submission.folder,
        "overrides": submission.overrides,
        "state": submission.state,
        "message": submission.message,
        "round": metrics.pop("round", 0),
        "rounds": config.get("rounds"),
        "metrics": metrics,
        "waiting_for": [site.name for site in sites if site.is_awaited],
    }


def _format_table(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the rows as lines of text with left-aligned columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(map(str.ljust, row, widths, strict=False)).rstrip()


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

    The service locks `lock_dir` while it runs. Without a lock, the system's processes are searched.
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
