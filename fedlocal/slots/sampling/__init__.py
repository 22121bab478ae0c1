"""Client selection: the rules that sample the clients of a round."""

from fedlocal.slots.sampling.adaptive import Importance, Oort, PowerOfChoice
from fedlocal.slots.sampling.base import (
    Attendance,
    Candidates,
    Choice,
    Fixed,
    PoissonSampling,
    RoundRobin,
    Sampling,
    UniformSampling,
    cohort_size,
    smallest,
)

__all__ = [
    "Attendance",
    "Candidates",
    "Choice",
    "Fixed",
    "Importance",
    "Oort",
    "PoissonSampling",
    "PowerOfChoice",
    "RoundRobin",
    "Sampling",
    "UniformSampling",
    "cohort_size",
    "smallest",
]
