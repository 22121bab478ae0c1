"""Detect asynchronous runs whose `sim_seconds` were measured instead of simulated."""

from fedlocal.report.overrides import get_run_setting_text
from fedlocal.report.runs import FinishedRun
from fedlocal.runs.record.record import load_record
from fedlocal.utils.run_layout import ORIGIN


def describe_time_source(runs: list[FinishedRun]) -> str:
    """Return a label that says how the times in the runs' column `sim_seconds` were obtained.

    It is "simulated", "measured" for real arrival times of asynchronous updates, or "measured or
    simulated" if the runs differ.
    """
    timed = [run for run in runs if run.summary.get("sim_seconds") is not None]
    kinds = {"measured" if has_measured_seconds(run) else "simulated" for run in timed}
    return " or ".join(sorted(kinds)) or "simulated"


def list_measured_time_notes(runs: list[FinishedRun]) -> list[str]:
    """Return a report note if some runs' times were measured instead of simulated; else []."""
    measured = [run for run in runs if has_measured_seconds(run)]
    if not measured:
        return []
    if len(measured) == len(runs):
        return ["the seconds are not simulated: they were measured in a real order of arrivals"]
    return [
        f"the seconds cannot be compared: those of {len(measured)} of {len(runs)} runs, such as run"
        f" {measured[0].label}, were measured in a real order of arrivals, and the others are"
        " simulated"
    ]


def has_measured_seconds(run: FinishedRun) -> bool:
    """Return whether a run logged measured wall-clock times instead of simulated times.

    Such a run stores the real arrival times of asynchronous updates in the column `sim_seconds`.
    """
    if get_run_setting_text(run, "runtime.arrivals") == "real":
        return True
    if get_run_setting_text(run, "clock") == "arrivals":
        return True
    # A result from Python has only a record. Of the built-in clocks, a stored order has a digest.
    record = None if (run.folder / ORIGIN).exists() else load_record(run.folder)
    settings = record.settings if record else {}
    return settings.get("clock") == "built-in" and "clock.digest" in settings
