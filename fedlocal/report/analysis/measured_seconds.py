"""Say which runs of a report have measured seconds in place of simulated ones."""

from fedlocal.report.overrides import resolved_value
from fedlocal.report.runs import FinishedRun


def note_measured_seconds(runs: list[FinishedRun]) -> list[str]:
    """Return a note if some runs follow a real order of arrivals."""
    measured = [run for run in runs if _has_real_order(run)]
    if not measured:
        return []
    if len(measured) == len(runs):
        return ["the seconds are not simulated: they were measured in a real order of arrivals"]
    return [
        f"the seconds cannot be compared: those of {len(measured)} of {len(runs)} runs, such as run"
        f" {measured[0].label}, were measured in a real order of arrivals, and the others are"
        " simulated"
    ]


def _has_real_order(run: FinishedRun) -> bool:
    is_live = resolved_value(run, "runtime.arrivals") == "real"
    return is_live or resolved_value(run, "clock") == "arrivals"
