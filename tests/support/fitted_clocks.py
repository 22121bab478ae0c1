"""Files of fitted clocks with known terms."""

from dataclasses import replace

from fedlocal.rounds.clock.fitted import FittedClock, read_workload, write_clock
from fedlocal.runs.results.timing import summarize_workload


def write_clock_for(sim, path, **terms):
    """Write a clock of two ranks that suits a run; only the given terms take time."""
    workload = read_workload(summarize_workload(sim))
    setup = {key: getattr(workload, key) for key in ("model", "batch_size", "clients", "step")}
    write_clock(replace(FittedClock(runtime="distributed", processes=2, **setup), **terms), path)
    return path
