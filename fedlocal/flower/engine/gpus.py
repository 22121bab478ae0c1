"""Fit the engine to the GPUs: choose the nodes, estimate their memory, and place Ray's actors."""

import gc
import os
from math import ceil
from typing import NamedTuple

import numpy as np
import torch

from fedlocal.flower.engine.engine import (
    MAX_ACTORS,
    NODES_WITHOUT_GPU,
    Engine,
    PlacedEngine,
    choose_num_ray_actors,
)
from fedlocal.flower.protocol.sums import should_sum_incrementally
from fedlocal.methods.simulation import AnySimulation, MethodSimulation, get_device
from fedlocal.objective.checks.dry_run import TRIAL_SEED
from fedlocal.objective.gradients import Batch
from fedlocal.rounds.simulation import Simulation, estimate_round_bytes
from fedlocal.runtime.groups import GPU_SHARE
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.machine.device import (
    MEMORY_SHARE_VARIABLE,
    GpuShare,
    count_gpus,
    get_gpu_memory_budget,
    read_assigned_gpu,
)
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import format_count
from fedlocal.vectors.trees import leaves

log = get_logger(__name__)

# Ray counts a GPU in this many units.
RAY_UNITS_PER_GPU = 10_000
# Ray shows an actor only its own GPU, as number 0. With these variables every actor sees all GPUs,
# so that an index means the same in all processes.
ALL_GPUS_VISIBLE_ENV = {
    f"RAY_EXPERIMENTAL_NOSET_{name}": "1"
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ONEAPI_DEVICE_SELECTOR")
}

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

    def count_fitting_actors(self, gpu_bytes: int) -> int:
        """Return how many Ray actors fit next to the server on a GPU of this size; at least 1."""
        return max(1, (gpu_bytes - self.non_worker_bytes) // self.worker_bytes)


def choose_num_nodes(
    engine: Engine, device_setting: str, device: torch.device, num_clients: int
) -> int:
    """Return the default number of nodes: one for each GPU, or for each stated share of a GPU.

    Only the GPUs that the job may use count; see `assign_gpus` for the arguments.
    """
    if device.type == "mps":
        return 1
    if not count_gpus(device) or engine.gpus == 0:
        return NODES_WITHOUT_GPU
    num_gpus = 1 if _is_pinned(device_setting) else count_gpus(device)
    return max(1, min(num_clients, _count_shares(num_gpus, engine.gpus or 1)))


def assign_gpus(
    engine: Engine,
    device_setting: str,
    device: torch.device,
    needs: GpuMemoryEstimate | None = None,
) -> PlacedEngine:
    """Decide how many Ray actors run the simulated nodes, and which GPU fraction each one gets.

    Args:
        engine: The requested nodes and resources. If its `gpus` is None, the actors divide the GPUs
            equally.
        device_setting: The run's `device` setting. With an index, as in "cuda:1", all actors use
            that one GPU. They also share one GPU if a parallel sweep has assigned it to this job.
        device: The device to which that setting resolves here, and therefore on the server.
        needs: Estimated memory per process, which limits the actors per GPU; None for no limit.

    Raises:
        ConfigError: The nodes cannot run with the given `gpus`.
    """
    actors = choose_num_ray_actors(engine)
    num_gpus = count_gpus(device)
    gpus = engine.gpus
    process_share = float(os.environ.get(MEMORY_SHARE_VARIABLE, "1"))
    if not num_gpus or gpus == 0:
        _check_settings_for_cpu_only_nodes(gpus, device_setting, device)
        # On a Mac all actors and the server use its one GPU.
        share = process_share / (actors + 1)
        shared = {MEMORY_SHARE_VARIABLE: str(share)} if device.type == "mps" else {}
        return PlacedEngine(engine.num_nodes, engine.cpus, 0.0, actors, 0, shared)
    is_assigned = ":" not in device_setting and read_assigned_gpu() is not None
    is_pinned = _is_pinned(device_setting)
    usable = (
        [device] if is_pinned else [torch.device(device.type, index) for index in range(num_gpus)]
    )
    # Ray gives all GPUs the same number of actors, and does not say which has the server.
    total_bytes = min(map(get_gpu_memory_budget, usable)) if needs else 0
    if gpus is None:
        if actors < min(engine.num_nodes, len(usable), MAX_ACTORS):
            log.warning(
                "Flower's engine uses %d of the %d GPUs, because each worker needs"
                " runtime.cpus=%d of the job's CPU cores",
                actors,
                len(usable),
                engine.cpus,
            )
        per_gpu = ceil(actors / len(usable))
        if needs is not None:
            per_gpu = _limit_actors_by_memory(per_gpu, total_bytes, needs)
        gpus = _compute_gpu_share(per_gpu)
    if not 1 / RAY_UNITS_PER_GPU < gpus <= num_gpus or (gpus > 1 and gpus != int(gpus)):
        raise ConfigError(
            f"runtime.gpus must be a fraction of one GPU above {1 / RAY_UNITS_PER_GPU}, or a"
            f" whole number up to this machine's {num_gpus}, got {gpus};"
            " runtime.gpus=null gives each node a share"
        )
    if is_pinned:
        if gpus > 1:
            log.warning("runtime.gpus=%s counts as 1: all nodes use device=%s", gpus, str(device))
        gpus = min(gpus, 1.0)
        num_gpus = 1
    # Flower would start more actors, and wait for them forever.
    actors = min(actors, _count_shares(num_gpus, gpus))
    sharing = min(actors, _count_shares(1, gpus) or 1)
    # The server takes a share of the first GPU, too.
    memory_share = min(gpus, 1 / (sharing + 1))
    if needs is not None:
        # An actor derives from its share how many clients to train at once with vmap. The share
        # divides the memory that remains after the basic needs of the server and all actors.
        spare = max((total_bytes - needs.non_worker_bytes) / sharing - needs.worker_bytes, 0)
        # A batch of clients takes `GPU_SHARE` of the share, and its CUDA graph as much again.
        memory_share = min(memory_share, spare / (2 * GPU_SHARE * total_bytes))
        max_actors = needs.count_fitting_actors(total_bytes)
        if engine.gpus is not None and sharing > max_actors:
            log.warning(
                "runtime.gpus=%s puts %d workers on a GPU whose memory may hold only %d;"
                " runtime.gpus=null starts as many as fit",
                engine.gpus,
                sharing,
                max_actors,
            )
    environment = {MEMORY_SHARE_VARIABLE: str(process_share * memory_share)}
    if is_pinned:
        environment |= ALL_GPUS_VISIBLE_ENV
    if is_assigned:
        environment |= GpuShare(device.index, process_share * memory_share).to_environment()
    return PlacedEngine(engine.num_nodes, engine.cpus, gpus, actors, num_gpus, environment)


def _is_pinned(device_setting: str) -> bool:
    """Return whether a job has only one GPU: that of an index, or one that a sweep has assigned."""
    return ":" in device_setting or read_assigned_gpu() is not None


def _count_shares(num_gpus: int, share: float) -> int:
    """Return how many actors with this share the GPUs hold. A fraction lies within one GPU.

    >>> _count_shares(3, 0.4), _count_shares(3, 1), _count_shares(3, 2)
    (6, 3, 1)
    """
    return num_gpus * int(1 / share) if share < 1 else int(num_gpus // share)


def _limit_actors_by_memory(requested_actors: int, gpu_bytes: int, needs: GpuMemoryEstimate) -> int:
    """Return `requested_actors` (Ray actors per GPU), reduced with a warning if fewer fit."""
    max_actors = needs.count_fitting_actors(gpu_bytes)
    if requested_actors <= max_actors:
        return requested_actors
    log.warning(
        "Flower's engine starts %s on each GPU instead of %d: a worker needs about %.1f GB of"
        " the %.1f GB; runtime.gpus sets another share",
        format_count(max_actors, "worker"),
        requested_actors,
        needs.worker_bytes / 1e9,
        gpu_bytes / 1e9,
    )
    return max_actors


def _compute_gpu_share(num_actors: int) -> float:
    """Return the GPU fraction to reserve per Ray actor, so that this many actors fit on one GPU.

    The result is just below 1 / `num_actors`, because Flower sends it in float32, where five times
    0.2 exceeds 1. Powers of two are exact and need no such margin.

    >>> _compute_gpu_share(1), _compute_gpu_share(2), _compute_gpu_share(3), _compute_gpu_share(5)
    (1.0, 0.5, 0.3333, 0.1999)
    """
    if num_actors.bit_count() == 1:
        return 1 / num_actors
    return (RAY_UNITS_PER_GPU - 1) // num_actors / RAY_UNITS_PER_GPU


def _check_settings_for_cpu_only_nodes(
    gpus_per_actor: float | None, device_setting: str, device: torch.device
) -> None:
    """Report conflicting GPU settings in a run whose simulated nodes get no GPU.

    Warn if GPUs are requested but the device has none, or if `runtime.gpus=0` makes the nodes of a
    `device=auto` run fall back to the CPU.

    Raises:
        ConfigError: `device` explicitly asks for a GPU, which `runtime.gpus=0` hides.
    """
    if gpus_per_actor:
        log.warning(
            "runtime.gpus=%s has no effect: with device=%s the nodes train on %s",
            gpus_per_actor,
            device_setting,
            device.type,
        )
    elif count_gpus(device) and device_setting == "auto":
        log.warning(
            "runtime.gpus=0 hides the GPUs from the nodes, which train on the CPU;"
            " runtime.gpus=null gives each node a share"
        )
    elif count_gpus(device):
        raise ConfigError(
            f"runtime.gpus=0 hides the GPUs from the nodes, and device={device_setting} needs one;"
            " use runtime.gpus=null or device=cpu"
        )


def estimate_gpu_memory(
    sim: AnySimulation, num_nodes: int, may_send_sums: bool = False
) -> GpuMemoryEstimate | None:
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
        if may_send_sums and should_sum_incrementally(sim, cohort_size):
            # Neither end stacks the uploads, and a worker holds only the states that fit.
            cohort_size = clients_per_node = 1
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
