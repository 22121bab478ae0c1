"""The simulated clock: round times from bytes, steps and a distribution of compute times."""

from fedlocal.rounds.clock.arrivals import read_arrivals
from fedlocal.rounds.clock.clock import (
    Clock,
    Constant,
    FloatArray,
    Law,
    Pareto,
    RegionClock,
    ShiftedExponential,
    Trace,
    combined_seconds,
    read_step_times,
)
from fedlocal.rounds.clock.fitted import FittedClock, read_clock

__all__ = [
    "Clock",
    "Constant",
    "FittedClock",
    "FloatArray",
    "Law",
    "Pareto",
    "RegionClock",
    "ShiftedExponential",
    "Trace",
    "combined_seconds",
    "read_arrivals",
    "read_clock",
    "read_step_times",
]
