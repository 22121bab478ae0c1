"""Client selection: the rules that sample the clients of a round."""

from fedlocal.slots.sampling.adaptive import Importance, Oort, PowerOfChoice
from fedlocal.slots.sampling.base import (
    Attendance,
    Candidates,
    Choice,
    Sampling,
    UniformSampling,
    cohort_size,
    smallest,
)
from fedlocal.slots.sampling.simple import Fixed, PoissonSampling, RoundRobin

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
