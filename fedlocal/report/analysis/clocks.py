"""The clocks of finished runs: their terms and source, and their time under another clock."""

from ast import literal_eval
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from omegaconf import DictConfig

from fedlocal import HOMES
from fedlocal.migrations import read_stored
from fedlocal.report.runs import CUT, FinishedRun, add_to_summary, is_unfinished
from fedlocal.report.settings import flatten_config_to_strings, get_root_key
from fedlocal.rounds import clock as clocks
from fedlocal.rounds.clock import Clock, RegionClock, read_clock
from fedlocal.rounds.clock.fitted import read_workload
from fedlocal.rounds.ledger import Ledger, load_ledger
from fedlocal.runs.record.record import load_record
from fedlocal.settings.errors import format_error_line
from fedlocal.settings.targets import instantiate_group
from fedlocal.utils.arrays import FloatArray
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

# Relative tolerance between the stored seconds and a replay of the ledger with the original clock.
TOLERANCE = 1e-6
# What the package of clocks exports, by its own and by its public names.
BUILT_IN_CLOCKS = {
    *(f"{clocks.__name__}.{name}" for name in clocks.__all__),
    *(f"fedlocal.{name}" for name, home in HOMES.items() if f"fedlocal.{home}" == clocks.__name__),
}
FITTED_CLOCK_TARGET = "fedlocal.read_clock"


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


def retime_runs(
    runs: list[FinishedRun], changes: Mapping[str, Any]
) -> tuple[list[FinishedRun], list[str]]:
    """Recompute the simulated time of runs from their ledgers, without training them again.

    A run that cannot be timed again, for example because the clock influenced its training, keeps
    its other metrics and gets None as its `sim_seconds`.

    Args:
        runs: Finished runs; their folders are only read.
        changes: New settings of the clock, such as `bandwidth_bytes`. The key `path` names the file
            of a fitted clock, which replaces the clock of each run.

    Returns:
        The distinct runs, and notes on the new clock and on the runs that it cannot time.

    Raises:
        ValueError: The settings are invalid, or no run can be timed again.
    """
    if "path" in changes:
        _check_fitted_clock_changes(changes)
        read_clock(**changes)
    else:
        replace(RegionClock(), **changes)
    retimed = list[FinishedRun]()
    first_clocks = dict[str, Any]()
    labels_by_reason = dict[str, list[str]]()
    extrapolations = set[str]()
    for run in runs:
        if reason := _find_obstacle(run, changes):
            labels_by_reason.setdefault(reason, []).append(run.label)
            retimed.append(_replace_seconds(run, [None] * len(run.history)))
            continue
        new = _retime_run(run, changes)
        old_clock, clock = (one.summary["config"]["clock"] for one in (run, new))
        if clock.get("_target_") == FITTED_CLOCK_TARGET:
            workload = read_workload(run.summary)
            extrapolations.add(read_clock(clock["path"]).describe_extrapolation(workload))
        # Runs that differed only in the replaced settings are now the same run.
        identity = repr((new.summary["config"], new.summary.get("params_sha256")))
        if first_clocks.setdefault(identity, old_clock) == old_clock:
            retimed.append(new)
    reasons = "; ".join(f"{why} (in {', '.join(some)})" for why, some in labels_by_reason.items())
    if not first_clocks:
        raise ValueError(f"no run can be timed under another clock: {reasons}")
    settings = ", ".join(f"{key}={x}" for key, x in flatten_config_to_strings(changes).items())
    left_out = f"some runs have no simulated seconds, since they cannot be timed again: {reasons}"
    return retimed, [
        f"simulated seconds are recomputed for a clock with {settings}, instead of the runs' own"
        " clock",
        *sorted(extrapolations - {""}),
        *[left_out] * bool(reasons),
    ]


def _check_fitted_clock_changes(changes: Mapping[str, Any]) -> None:
    if others := ", ".join(sorted(changes.keys() - {"path", "bandwidth_bytes"})):
        raise ValueError(f"only the bandwidth of a fitted clock can be replaced, not {others}")


def _find_obstacle(run: FinishedRun, changes: Mapping[str, Any]) -> str:
    """Return why a run's simulated time cannot be recomputed; "" if it can."""
    reason = run.summary.get("clock_decided")
    if is_unfinished(run):
        return "the run is unfinished"
    if reason is None or not (run.folder / LEDGER).exists():
        return "the folder has no ledger, or does not record its clock"
    if reason:
        return reason
    if "path" in changes:
        # The run's own clock is not needed.
        try:
            _replay_ledger(run, changes)
        except ValueError as error:
            return format_error_line(error)
        return ""
    try:
        replayed = _replay_ledger(run, {})
    except Exception as error:
        # A trace's file may be missing, or a class may not be installed here.
        return f"the clock cannot be built again: {format_error_line(error)}"
    stored = np.array([row["sim_seconds"] for row in run.history], dtype=np.float64)
    if replayed.shape != stored.shape or not np.allclose(replayed, stored, rtol=TOLERANCE, atol=0):
        return (
            "the ledger and the clock of the folder do not reproduce the seconds in its metrics.csv"
        )
    if "seconds_per_example" in changes and read_ledger(run).examples is None:
        return "the ledger has no example counts"
    return ""


def _retime_run(run: FinishedRun, changes: Mapping[str, Any]) -> FinishedRun:
    """Return a run with the seconds and the settings of the changed clock."""
    config = run.summary["config"] | {"clock": _merge_clock_config(run, changes)}
    entries: dict[str, Any] = {"config": config}
    others = {key: text for key, text in run.settings.items() if get_root_key(key) != "clock"}
    stated = run.stated
    if "path" in changes:
        entries["choices"] = run.summary.get("choices", {}) | {"clock": "fitted"}
        stated = {key: text for key, text in stated.items() if get_root_key(key) != "clock"}
    run = _replace_seconds(run, _replay_ledger(run, changes).tolist())
    return add_to_summary(run, entries)._replace(
        settings=flatten_config_to_strings(config) | others,
        stated={**stated, **flatten_config_to_strings({"clock": changes})},
    )


def _replace_seconds(run: FinishedRun, seconds: list[Any]) -> FinishedRun:
    rows = [row | {"sim_seconds": one} for row, one in zip(run.history, seconds, strict=True)]
    last = seconds[-1] if seconds else None
    return add_to_summary(run, {"sim_seconds": last})._replace(history=rows)


def _replay_ledger(run: FinishedRun, changes: Mapping[str, Any]) -> FloatArray:
    """Return a run's simulated seconds after each round, under its changed clock."""
    # It imports torch, which a report without a replay does not need.
    from fedlocal.runs.results.timing import replay

    seconds = replay(read_ledger(run), _build_clock(run, changes), run.summary["seed"])
    return seconds[: len(run.history)] if CUT in run.summary else seconds


def _merge_clock_config(run: FinishedRun, changes: Mapping[str, Any]) -> dict[str, Any]:
    if "path" in changes:
        return {"_target_": FITTED_CLOCK_TARGET, **changes}
    return {**run.summary["config"]["clock"], **changes}


def _build_clock(run: FinishedRun, changes: Mapping[str, Any]) -> Clock:
    """Build a run's changed clock.

    Raises:
        ValueError: Its config names other code than fedlocal's clocks; a folder may be untrusted.
    """
    clock = _merge_clock_config(run, changes)
    if clock.get("_target_") == FITTED_CLOCK_TARGET:
        _check_fitted_clock_changes(changes)
        fitted = read_clock(clock["path"], clock.get("bandwidth_bytes"))
        return fitted.bind(read_workload(run.summary))
    if clock.get("_target_") == "fedlocal.Clock":
        # `RegionClock` is equivalent, and also accepts the settings of the regions' links.
        clock["_target_"] = "fedlocal.RegionClock"
    for name in _find_executable_entries(clock):
        if name not in BUILT_IN_CLOCKS:
            raise ValueError(
                f"it needs {name}, and a report never runs code that a run folder names"
            )
    return instantiate_group("clock", DictConfig({"clock": clock}).clock)


def _find_executable_entries(value: Any) -> Iterator[Any]:
    """Yield every `_target_` and `${...}`, through which instantiating a config could run code."""
    if isinstance(value, str) and "${" in value:
        yield value
    if isinstance(value, dict):
        yield from (each for key, each in value.items() if key == "_target_")
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _find_executable_entries(each)
