"""Assignment of this machine's GPUs to the Ray actors that run the engine's nodes."""

import os
from math import ceil

import torch

from fedlocal.config.errors import ConfigError
from fedlocal.flower.engine import Engine, PlacedEngine, count_actors
from fedlocal.flower.gpu_needs import GpuMemoryEstimate
from fedlocal.runtime.group_size import GPU_SHARE
from fedlocal.utils.device import MEMORY_SHARE_VARIABLE, count_gpus, get_gpu_memory_budget
from fedlocal.utils.gpu_assignment import GpuShare, read_assigned_gpu
from fedlocal.utils.plurals import format_count
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Ray counts a GPU in this many units.
RAY_UNITS_PER_GPU = 10_000
# Ray shows an actor only its own GPU, as number 0. With these variables every actor sees all GPUs,
# so that an index means the same in all processes.
ALL_GPUS_VISIBLE_ENV = {
    f"RAY_EXPERIMENTAL_NOSET_{name}": "1"
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ONEAPI_DEVICE_SELECTOR")
}


def assign_gpus(
    engine: Engine,
    device_setting: str,
    device: torch.device,
    needs: GpuMemoryEstimate | None = None,
) -> PlacedEngine:
    """Return the engine with the share of a GPU for each actor.

    Args:
        engine: The nodes; where its `gpus` is None, the actors divide the GPUs equally.
        device_setting: The run's `device`. With an index, all actors use that one GPU, as they do
            in a parallel job of a sweep.
        device: The device that the setting gives in this process, and so in the server's.
        needs: The memory of the processes, which limits the actors on a GPU; None for no limit.

    Raises:
        ConfigError: The nodes cannot run with the given `gpus`.
    """
    actors = count_actors(engine)
    num_gpus = count_gpus(device)
    gpus = engine.gpus
    process_share = float(os.environ.get(MEMORY_SHARE_VARIABLE, "1"))
    if not num_gpus or gpus == 0:
        _check_without_gpus(gpus, device_setting, device)
        # On a Mac all actors and the server use its one GPU.
        shared = (
            {MEMORY_SHARE_VARIABLE: str(process_share / (actors + 1))}
            if device.type == "mps"
            else {}
        )
        return PlacedEngine(engine.supernodes, engine.cpus, 0.0, actors, 0, shared)
    is_assigned = ":" not in device_setting and read_assigned_gpu() is not None
    is_pinned = is_assigned or ":" in device_setting
    usable = (
        [device] if is_pinned else [torch.device(device.type, index) for index in range(num_gpus)]
    )
    # Ray gives all GPUs the same number of actors, and does not say which has the server.
    total_bytes = min(map(get_gpu_memory_budget, usable)) if needs else 0
    if gpus is None:
        gpus = _compute_gpu_share(
            _limit_actors_by_memory(ceil(actors / len(usable)), total_bytes, needs)
        )
    _check_gpu_share(gpus, num_gpus)
    if is_pinned:
        gpus = _limit_to_one_gpu(gpus, str(device))
        num_gpus = 1
    # A share lies within one GPU. Flower would start more actors, and wait for them forever.
    actors_per_gpu = int(1 / gpus)
    actors = min(actors, num_gpus * actors_per_gpu if actors_per_gpu else num_gpus // int(gpus))
    sharing = min(actors, actors_per_gpu or 1)
    # The server takes a share of the first GPU, too.
    memory_share = min(gpus, 1 / (sharing + 1))
    if needs is not None:
        memory_share = min(memory_share, _compute_memory_share(sharing, total_bytes, needs))
        if engine.gpus is not None and sharing > (
            max_actors := _count_fitting_actors(total_bytes, needs)
        ):
            log.warning(
                "runtime.gpus=%s puts %d workers on a GPU whose memory may hold only %d;"
                " runtime.gpus=null starts as many as fit",
                engine.gpus,
                sharing,
                max_actors,
            )
    environment = {MEMORY_SHARE_VARIABLE: str(process_share * memory_share)} | (
        ALL_GPUS_VISIBLE_ENV if is_pinned else {}
    )
    if is_assigned:
        environment |= GpuShare(device.index, process_share * memory_share).to_environment()
    return PlacedEngine(engine.supernodes, engine.cpus, gpus, actors, num_gpus, environment)


def _count_fitting_actors(total: int, needs: GpuMemoryEstimate) -> int:
    """Return the number of actors that fit on a GPU of `total` bytes; at least one."""
    return max(1, (total - needs.non_worker_bytes) // needs.worker_bytes)


def _limit_actors_by_memory(wanted: int, total: int, needs: GpuMemoryEstimate | None) -> int:
    """Limit the `wanted` actors to the number that fit on a GPU of `total` bytes; warn if fewer."""
    if needs is None or wanted <= (max_actors := _count_fitting_actors(total, needs)):
        return wanted
    log.warning(
        "Flower's engine starts %s on each GPU instead of %d: a worker needs about %.1f GB of"
        " the %.1f GB; runtime.gpus sets another share",
        format_count(max_actors, "worker"),
        wanted,
        needs.worker_bytes / 1e9,
        total / 1e9,
    )
    return max_actors


def _compute_memory_share(actors: int, total: int, needs: GpuMemoryEstimate) -> float:
    """Return the GPU memory fraction from which an actor sizes its groups of vectorized clients.

    With this fraction, the groups of all `actors` fit next to their data in `total` bytes.
    """
    spare = max((total - needs.non_worker_bytes) / actors - needs.worker_bytes, 0)
    # A batch of clients takes `GPU_SHARE` of the share, and its CUDA graph as much again.
    return spare / (2 * GPU_SHARE * total)


def _compute_gpu_share(actors: int) -> float:
    """Return the share of a GPU with which this many actors fit on it.

    Flower sends the share in float32, where five times 0.2 exceeds 1. Powers of two are exact.

    >>> _compute_gpu_share(1), _compute_gpu_share(2), _compute_gpu_share(3), _compute_gpu_share(5)
    (1.0, 0.5, 0.3333, 0.1999)
    """
    return (
        1 / actors
        if actors.bit_count() == 1
        else (RAY_UNITS_PER_GPU - 1) // actors / RAY_UNITS_PER_GPU
    )


def _check_without_gpus(gpus: float | None, device_setting: str, device: torch.device) -> None:
    """Check `runtime.gpus` against the run's device when the nodes will get no GPU.

    A contradiction causes a warning, or a ConfigError if the nodes would fail.
    """
    if gpus:
        log.warning(
            "runtime.gpus=%s has no effect: with device=%s the nodes train on %s",
            gpus,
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


def _check_gpu_share(gpus: float, num_gpus: int) -> None:
    """Raise ConfigError unless `gpus` is a fraction of one GPU, or a count that the machine has."""
    if not 1 / RAY_UNITS_PER_GPU < gpus <= num_gpus or (gpus > 1 and gpus != int(gpus)):
        raise ConfigError(
            f"runtime.gpus must be a fraction of one GPU above {1 / RAY_UNITS_PER_GPU}, or a whole number up to"
            f" this machine's {num_gpus}, got {gpus}; runtime.gpus=null gives each node a share"
        )


def _limit_to_one_gpu(gpus: float, device_name: str) -> float:
    """Cap an actor's GPU share at 1, with a warning, since all actors use the same device."""
    if gpus > 1:
        log.warning("runtime.gpus=%s counts as 1: all nodes use device=%s", gpus, device_name)
    return min(gpus, 1.0)
