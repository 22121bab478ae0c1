"""Choose the number of CPU threads that torch uses in a run."""

from functools import cache
from math import ceil

import torch

from fedlocal.data.clients.batches import list_batch_sizes
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.runtime.stacked.batched_runtime import BatchedRuntime

# Multiplications of a cohort's local step. Below, threads wait for one another longer than they
# compute, and where other programs run as well, fifty times as long.
SMALL_STEP_MULTIPLICATIONS = 4e6


def auto_set_thread_count(sim: AnySimulation) -> None:
    """Set torch's thread count: one for small MLPs, and the process's default otherwise.

    The choice uses only the configuration, not timings, so that results are reproducible: the
    thread count affects the rounding of matrix products.
    """
    # Read the default before a small run overwrites it.
    default = _get_default_thread_count()
    torch.set_num_threads(1 if _has_cheap_local_steps(sim) else default)


def divide_threads_among_processes(num_processes: int) -> None:
    """Divide this process's thread count by the number of concurrent processes."""
    set_default_thread_count(max(1, _get_default_thread_count() // num_processes))


def set_default_thread_count(count: int) -> None:
    """Set torch's thread count, and forget the default that earlier runs have read."""
    torch.set_num_threads(count)
    _get_default_thread_count.cache_clear()


@cache
def _get_default_thread_count() -> int:
    """Return torch's thread count at the first call: by default the cores, or OMP_NUM_THREADS."""
    return torch.get_num_threads()


def _has_cheap_local_steps(sim: AnySimulation) -> bool:
    """Return whether a run's local steps are too cheap to benefit from several threads."""
    if isinstance(sim, MethodSimulation):
        x = sim.clients.x
        is_flat = x.dim() == 2 and x.is_floating_point()
        return (
            is_flat
            and int(sim.data.widths.max()) * sim.num_trained_parameters < SMALL_STEP_MULTIPLICATIONS
        )
    x = sim.objective.x
    stacked = isinstance(sim.runtime, BatchedRuntime)
    if stacked or x.dim() != 2 or not x.is_floating_point():
        # A batch of runs, or a model that uses its parameters several times per example.
        return False
    members = ceil(sim.participation * len(sim.clients))
    batch = max(list_batch_sizes(sim.batch_size)) or int(sim.clients.sizes.max())
    return members * batch * len(sim.start) < SMALL_STEP_MULTIPLICATIONS
