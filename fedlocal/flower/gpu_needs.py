"""Estimate the GPU memory of the processes of Flower's engine, from the job in this process."""

import gc
from math import ceil
from typing import NamedTuple

import numpy as np
import torch

from fedlocal.methods.simulation import AnySimulation, MethodSimulation, get_device
from fedlocal.objective.checks.dry_run import TRIAL_SEED
from fedlocal.objective.gradients import Batch
from fedlocal.rounds.cohorts.runner import estimate_round_bytes
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.machine.device import count_gpus
from fedlocal.vectors.trees import leaves

# Allowance for what torch does not count: a process's CUDA context, kernels and library handles.
CONTEXT_BYTES = 1 << 30


class GpuMemoryEstimate(NamedTuple):
    """Estimated GPU memory of a run's processes, in bytes.

    Attributes:
        worker_bytes: Peak of a worker that trains one client at a time.
        non_worker_bytes: Peak of the server, plus the memory of the process that launches the run.
            Both use the first GPU.
    """

    worker_bytes: int
    non_worker_bytes: int


def estimate_gpu_memory(sim: AnySimulation, num_nodes: int) -> GpuMemoryEstimate | None:
    """Estimate the GPU memory of the server and of one worker when simulating `num_nodes` nodes.

    Every process rebuilds the same data and models, so the estimate starts from the memory that the
    calling process has allocated. The result is None on CPU and MPS.
    """
    device = get_device(sim)
    if not count_gpus(device):
        return None
    # The tensors of a sweep's earlier jobs must not count.
    gc.collect()
    base_bytes = CONTEXT_BYTES + torch.get_device_module(device).memory_allocated(device)
    cohort_size = ceil(sim.participation * len(sim.clients))
    clients_per_node = min(cohort_size, ceil(len(sim.clients) / num_nodes))
    if isinstance(sim, MethodSimulation):
        # The batches and states of the user's hooks are unknown before they run.
        model_bytes = sim.num_trained_parameters * sim.like.element_size()
        state_bytes = 0
        step_bytes = 0
    else:
        state_bytes = sum(one.nbytes for one in leaves(sim.init_client_state()))
        model_bytes = sim.start.nbytes
        step_bytes = _measure_step_memory(sim)
    # The pool of a CUDA graph holds the activations of a step a second time.
    worker = (
        base_bytes
        + estimate_round_bytes(model_bytes, clients_per_node, clients_per_node * state_bytes)
        + 2 * step_bytes
    )
    return GpuMemoryEstimate(
        worker, 2 * base_bytes + estimate_round_bytes(model_bytes, cohort_size, 0) + step_bytes
    )


def _measure_step_memory(sim: Simulation) -> int:
    """Measure the extra peak GPU memory, in bytes, of one gradient on the largest client batch."""
    objective = sim.objective
    device = sim.start.device
    module = torch.get_device_module(device)
    client = int(sim.widths.argmax())
    rows = np.array(sim.clients.examples(client)[: sim.widths[client]], np.int64)
    batch = Batch(
        torch.from_numpy(rows).to(device),
        key=torch.tensor(TRIAL_SEED, device=device) if any(objective.random) else (),
        known=objective.known_in_trials(sim.start, sim.start, sim.initial_parts),
    )
    module.reset_peak_memory_stats(device)
    before = module.memory_allocated(device)
    objective.gradient(sim.start, sim.initial_parts, batch)
    peak = module.max_memory_allocated(device) - before
    module.empty_cache()
    return peak
