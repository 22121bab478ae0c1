"""`fedlocal-deploy status`: the runs and the sites of a SuperLink."""

import csv
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedlocal.flower.deploy import folders
from fedlocal.flower.deploy.certificates import ssh_to_pem
from fedlocal.flower.deploy.node_status import find_superlink, format_restart_advice
from fedlocal.flower.deploy.submissions import Submission, load_submissions
from fedlocal.flower.protocol.sites import load_site_activity, load_sites
from fedlocal.migrations import read_stored
from fedlocal.utils.files.run_layout import METRICS_CSV, ORIGIN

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
