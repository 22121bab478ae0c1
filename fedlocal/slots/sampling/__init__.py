"""Client selection: the rules that sample the clients of a round."""

from fedlocal.slots.sampling.base import (
    Attendance,
    Candidates,
    Choice,
    Sampling,
    UniformSampling,
    cohort_size,
    smallest,
)
from fedlocal.slots.sampling.importance import Importance
from fedlocal.slots.sampling.in_turn import Fixed, RoundRobin
from fedlocal.slots.sampling.oort import Oort
from fedlocal.slots.sampling.poisson import PoissonSampling
from fedlocal.slots.sampling.power_of_choice import PowerOfChoice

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
