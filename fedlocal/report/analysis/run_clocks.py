"""The clocks of finished runs: their terms, and the time to download redundant copies."""

from ast import literal_eval
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.migrations import read_stored
from fedlocal.report.analysis.measured_seconds import has_measured_seconds
from fedlocal.report.analysis.retimed import read_ledger
from fedlocal.report.runs import FinishedRun
from fedlocal.runs.record.record import load_record

# Key of the clock, its factor to the printed unit, and the text around its value.
_TERMS = (
    ("bandwidth_bytes", 8e-6, "{} Mbit/s"),
    ("latency_seconds", 1e3, "{} ms latency"),
    ("region_bandwidth_bytes", 8e-6, "{} Mbit/s between regions"),
    ("region_latency_seconds", 1e3, "{} ms latency between regions"),
    ("seconds_per_step", 1e3, "{} ms per step"),
    ("seconds_per_example", 1e3, "{} ms per example"),
    ("seconds_per_round", 1e3, "{} ms per round"),
)
_ASSUMED = "assumed, not fitted with fedlocal-clock"


def describe_clock(runs: Sequence[FinishedRun]) -> str:
    """Return a line with the clock's terms and their source; differing values are joined by or."""
    clocks = [_read_clock(run) for run in runs if run.summary.get("sim_seconds") is not None]
    terms = list[str]()
    for key, factor, template in _TERMS:
        values = dict.fromkeys(_format_value(clock.get(key), factor) for clock, _ in clocks)
        if text := " or ".join(filter(None, values)):
            terms.append(template.format(text))
    sources = ", or ".join(dict.fromkeys(source for _, source in clocks)) or "unknown"
    parts = ", ".join(terms), _describe_gradients(runs), sources
    return f"Clock: {'; '.join(filter(None, parts))}."


def compute_download_seconds(run: FinishedRun) -> float | None:
    """Return the seconds that the slowest client needs to download its copies of examples.

    The result is None if the run has copies, but does not record their size or has no link.
    """
    if not run.summary.get("redundant_examples"):
        return 0.0
    clock, source = _read_clock(run)
    size, bandwidth = run.summary.get("copied_bytes"), clock.get("bandwidth_bytes")
    if size is None or bandwidth is None:
        return None
    clients = len(run.summary["client_weights"])
    latencies, bandwidths = (
        np.resize(np.asarray(one, float), clients)
        for one in (clock.get("latency_seconds") or 0, bandwidth)
    )
    # The processes of a fitted clock share one link.
    share = size if source.startswith("fitted") else size / clients
    return float(np.max(latencies + share / bandwidths))


def describe_downloads(runs: Sequence[FinishedRun]) -> list[str]:
    """Return the notes of a table of seconds to a target, on the runs' copies of examples."""
    seconds = {*map(compute_download_seconds, runs)}
    included = "The seconds include one download of each client's redundant copies; bytes do not."
    lacking = "Some runs have redundant copies of unknown size or link, whose download is left out."
    return [included] * any(seconds) + [lacking] * (None in seconds)


def _describe_gradients(runs: Sequence[FinishedRun]) -> str:
    """Return a phrase on the steps that an assumed clock charges several times; "" for none."""
    counts = set[float]()
    # One run stands for those of its method.
    for run in {str(run.summary.get("choices", run.label)): run for run in runs}.values():
        clock, source = _read_clock(run)
        with suppress(OSError, ValueError):
            if _ASSUMED in source:
                counts.add(clock.get("gradients_per_step") or read_ledger(run).gradients)
    several = " or ".join(f"{count:g}" for count in sorted(counts - {1}))
    return several and f"a step with {several} gradients counts as that many"


def _read_clock(run: FinishedRun) -> tuple[dict[str, Any], str]:
    """Return the settings of a run's clock, and a phrase for their source."""
    if has_measured_seconds(run):
        return {}, "measured in a real order of arrivals"
    clock = run.summary.get("config", {}).get("clock")
    if not isinstance(clock, dict):
        clock = _read_recorded_clock(run.folder)
    target = str(clock.get("_target_")).rpartition(".")[2]
    if target == "read_clock":
        stated = {key: value for key, value in clock.items() if value is not None}
        with suppress(OSError, ValueError, TypeError):
            path = Path(clock["path"]).expanduser()
            stated = read_stored("clock", path) | stated
        source = f"fitted in {clock['path']}"
        return stated, source + ", but for the bandwidth" * bool(clock.get("bandwidth_bytes"))
    if target == "FittedClock":
        return clock, "fitted"
    if isinstance(law := clock.get("law"), dict) and "path" in law:
        source = f"steps from {law['path']}, and a link that is {_ASSUMED}"
        # `seconds_per_step` is then a factor.
        return clock | {"seconds_per_step": None}, source
    return clock, _ASSUMED


def _read_recorded_clock(folder: Path) -> dict[str, Any]:
    """Return the clock of a result that was saved from Python, which has no configuration."""
    record = load_record(folder)
    settings = record.settings if record else {}
    clock: dict[str, Any] = {"_target_": settings.get("clock")}
    for key, _, _ in _TERMS:
        with suppress(KeyError, ValueError, SyntaxError):
            clock[key] = literal_eval(settings[f"clock.{key}"])
    return clock


def _format_value(value: Any, factor: float) -> str:
    """Format a number, or a list with one for each client; "" for anything else."""
    if isinstance(value, list | tuple):
        return f"[{', '.join(_format_value(one, factor) for one in value)}]"
    return f"{float(f'{value * factor:.4g}'):g}" if isinstance(value, int | float) else ""
