"""The clocks of finished runs: their terms, their source, and the time to download copies."""

from ast import literal_eval
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fedlocal.migrations import read_stored
from fedlocal.report.runs import FinishedRun
from fedlocal.rounds.ledger import Ledger, load_ledger
from fedlocal.runs.record.record import load_record
from fedlocal.utils.files.checksums import verify_checksum
from fedlocal.utils.files.reading import check_npz
from fedlocal.utils.files.run_layout import LEDGER, ORIGIN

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


class StoredClock(NamedTuple):
    """The settings of a run's clock, a phrase for their source, and whether they were fitted."""

    terms: dict[str, Any]
    source: str
    is_fitted: bool = False


def read_ledger(run: FinishedRun) -> Ledger:
    """Load the record of each client's bytes and steps; raise ValueError if it is damaged."""
    path = run.folder / LEDGER
    check_npz(path)
    verify_checksum(path)
    return load_ledger(path)


def has_measured_seconds(run: FinishedRun) -> bool:
    """Return whether a run's `sim_seconds` are the real arrival times of asynchronous updates."""
    if run.get_setting("runtime.arrivals") == "real" or run.get_setting("clock") == "arrivals":
        return True
    # A stored order of arrivals is the only built-in clock with a digest.
    settings = _read_recorded_settings(run)
    return settings.get("clock") == "built-in" and "clock.digest" in settings


def describe_time_source(runs: Sequence[FinishedRun]) -> str:
    """Return "simulated", "measured" or "measured or simulated" for the runs' `sim_seconds`."""
    timed = [run for run in runs if run.summary.get("sim_seconds") is not None]
    kinds = {"measured" if has_measured_seconds(run) else "simulated" for run in timed}
    return " or ".join(sorted(kinds)) or "simulated"


def describe_clock(runs: Sequence[FinishedRun]) -> str:
    """Return a line with the clock's terms and their source; differing values are joined by or."""
    timed = [(run, _read_clock(run)) for run in runs if run.summary.get("sim_seconds") is not None]
    terms = list[str]()
    for key, factor, template in _TERMS:
        values = dict.fromkeys(_format_value(clock.terms.get(key), factor) for _, clock in timed)
        if text := " or ".join(filter(None, values)):
            terms.append(template.format(text))
    counts = set[float]()
    # One run stands for those of its method.
    for run, clock in {str(x[0].summary.get("choices", x[0].label)): x for x in timed}.values():
        with suppress(OSError, ValueError):
            if _ASSUMED in clock.source:
                counts.add(clock.terms.get("gradients_per_step") or read_ledger(run).gradients)
    several = " or ".join(f"{count:g}" for count in sorted(counts - {1}))
    gradients = several and f"a step with {several} gradients counts as that many"
    sources = ", or ".join(dict.fromkeys(clock.source for _, clock in timed)) or "unknown"
    return f"Clock: {'; '.join(filter(None, [', '.join(terms), gradients, sources]))}."


def compute_download_seconds(run: FinishedRun) -> float | None:
    """Return the seconds that the slowest client needs to download its copies of examples.

    The result is None if the run has copies, but does not record their size or has no link.
    """
    if not run.summary.get("redundant_examples"):
        return 0.0
    clock = _read_clock(run)
    size = run.summary.get("copied_bytes")
    bandwidth = clock.terms.get("bandwidth_bytes")
    if size is None or bandwidth is None:
        return None
    clients = len(run.summary["client_weights"])
    latencies = np.resize(clock.terms.get("latency_seconds") or 0, clients)
    bandwidths = np.resize(bandwidth, clients)
    # The processes of a fitted clock share one link.
    share = size if clock.is_fitted else size / clients
    return float(np.max(latencies + share / bandwidths))


def describe_downloads(runs: Sequence[FinishedRun]) -> list[str]:
    """Return the notes of a table of seconds to a target, on the runs' copies of examples."""
    seconds = {*map(compute_download_seconds, runs)}
    included = "The seconds include one download of each client's redundant copies; bytes do not."
    lacking = "Some runs have redundant copies of unknown size or link, whose download is left out."
    return [included] * any(seconds) + [lacking] * (None in seconds)


def _read_clock(run: FinishedRun) -> StoredClock:
    if has_measured_seconds(run):
        return StoredClock({}, "measured in a real order of arrivals")
    clock: Any = run.summary.get("config", {}).get("clock")
    if not isinstance(clock, dict):
        settings = _read_recorded_settings(run)
        clock = {"_target_": settings.get("clock")}
        for key, _, _ in _TERMS:
            with suppress(KeyError, ValueError, SyntaxError):
                clock[key] = literal_eval(settings[f"clock.{key}"])
    target = str(clock.get("_target_")).rpartition(".")[2]
    if target == "read_clock":
        stated = {key: value for key, value in clock.items() if value is not None}
        with suppress(OSError, ValueError, TypeError):
            stated = read_stored("clock", Path(clock["path"]).expanduser()) | stated
        exception = ", but for the bandwidth" * bool(clock.get("bandwidth_bytes"))
        return StoredClock(stated, f"fitted in {clock['path']}{exception}", is_fitted=True)
    if target == "FittedClock":
        return StoredClock(clock, "fitted", is_fitted=True)
    if isinstance(law := clock.get("law"), dict) and "path" in law:
        source = f"steps from {law['path']}, and a link that is {_ASSUMED}"
        # `seconds_per_step` is then a factor.
        return StoredClock(clock | {"seconds_per_step": None}, source)
    return StoredClock(clock, _ASSUMED)


def _read_recorded_settings(run: FinishedRun) -> dict[str, str]:
    """Return the settings of a result that was saved from Python, which has no configuration."""
    record = None if (run.folder / ORIGIN).exists() else load_record(run.folder)
    return dict(record.settings) if record else {}


def _format_value(value: Any, factor: float) -> str:
    """Format a number, or a list with one for each client; "" for anything else."""
    if isinstance(value, list | tuple):
        return f"[{', '.join(_format_value(one, factor) for one in value)}]"
    return f"{float(f'{value * factor:.4g}'):g}" if isinstance(value, int | float) else ""
