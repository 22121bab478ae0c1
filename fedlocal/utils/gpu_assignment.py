"""Divide a machine's GPUs among the jobs of a sweep that run at the same time."""

import os
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch

# Environment variable with the `GpuShare` of a process, which its subprocesses inherit.
ASSIGNED_GPU = "FEDLOCAL_ASSIGNED_GPU"


class GpuShare(NamedTuple):
    """The GPU and the fraction of its memory that are assigned to one parallel job of a sweep.

    The assignment is ignored if the job names a specific GPU, as with `device=cuda:1`.

    Attributes:
        gpu: Index of the GPU.
        memory: Fraction of the GPU's memory that the job may use.
    """

    gpu: int
    memory: float

    def to_environment(self) -> dict[str, str]:
        """Return the environment variable that `read_assigned_gpu` reads."""
        return {ASSIGNED_GPU: f"{self.gpu} {self.memory}"}


def read_assigned_gpu() -> GpuShare | None:
    """Return the GPU that a launcher has assigned to this process; None if there is none."""
    gpu, _, memory = os.environ.get(ASSIGNED_GPU, "").partition(" ")
    return GpuShare(int(gpu), float(memory)) if gpu else None


class GpuPool:
    """Assigns a machine's GPUs to the jobs of a sweep that run in parallel.

    Each GPU gets a fixed number of concurrent jobs, according to the fraction of its memory that is
    free. These jobs split the free memory equally.

    Attributes:
        shares: The GPU index and memory fraction for each of the concurrent jobs.

    >>> [share.gpu for share in GpuPool([1.0, 1.0], 3).shares]
    [0, 1, 0]
    >>> GpuPool([0.1, 1.0], 2).shares
    [GpuShare(gpu=1, memory=0.5), GpuShare(gpu=1, memory=0.5)]
    """

    def __init__(self, free: Sequence[float], num_jobs: int) -> None:
        """Plan `num_jobs` concurrent jobs, given the `free` fraction of each GPU's memory."""
        self._free = free if any(free) else [1.0] * len(free)
        gpus = list[int]()
        for _ in range(num_jobs):
            gpus.append(self._find_least_busy(range(len(free)), Counter(gpus)))
        self.shares = [GpuShare(gpu, self._free[gpu] / gpus.count(gpu)) for gpu in gpus]

    def choose_share(self, taken: Iterable[GpuShare]) -> GpuShare:
        """Return a share of the least busy GPU, given the shares of the running jobs."""
        running = [*taken]
        left = {share.gpu: share for share in Counter(self.shares) - Counter(running)}
        return left[self._find_least_busy(sorted(left), Counter(one.gpu for one in running))]

    def _find_least_busy(self, gpus: Iterable[int], jobs: Counter[int]) -> int:
        """Return the GPU with the most memory for one more job, given each GPU's job count."""
        return max(gpus, key=lambda gpu: self._free[gpu] / (jobs[gpu] + 1))


def count_visible_gpus() -> int:
    """Return the number of GPUs of this machine's accelerator; 0 without one."""
    kind = _find_accelerator()
    return 0 if kind is None else torch.get_device_module(kind).device_count()


def measure_free_gpu_fractions() -> list[float]:
    """Return the free fraction of each visible GPU's memory; [] without a GPU.

    The fractions are rounded to tenths, so that idle GPUs are equal and a job's plan does not
    depend on a few megabytes. The query starts the driver on every GPU, after which a process
    cannot fork jobs: call it in a process of its own.
    """
    count = count_visible_gpus()
    return [*map(_measure_free_fraction, range(count))] if count > 1 else [1.0] * count


def _measure_free_fraction(gpu: int) -> float:
    """Return the free fraction of a GPU's memory, rounded to tenths; 0 if the query fails."""
    try:
        free, total = torch.get_device_module(_find_accelerator()).mem_get_info(gpu)
    except RuntimeError:
        # The GPU is full, or another program has it in exclusive mode.
        return 0.0
    return round(free / total, 1)


def _find_accelerator() -> torch.device | None:
    """Return the available accelerator as a device without an index, preferring CUDA; else None."""
    if torch.cuda.is_available():
        return torch.device("cuda")
    return torch.accelerator.current_accelerator(check_available=True)
