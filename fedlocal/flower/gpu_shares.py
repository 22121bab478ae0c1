"""Assignment of this machine's GPUs to the Ray actors that run the engine's nodes."""

import os
from math import ceil

import torch

from fedlocal.config.errors import ConfigError
from fedlocal.flower.engine import Engine, PlacedEngine, count_actors
from fedlocal.flower.gpu_needs import GpuNeeds
from fedlocal.runtime.group_size import GPU_SHARE
from fedlocal.utils.device import MEMORY_SHARE, count_gpus, get_gpu_memory_budget
from fedlocal.utils.gpu_assignment import GpuShare, read_assigned_gpu
from fedlocal.utils.plurals import format_count
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Ray counts a GPU in this many units.
UNITS = 10_000
# Ray shows an actor only its own GPU, as number 0. With these variables every actor sees all GPUs,
# so that an index means the same in all processes.
ALL_VISIBLE = {
    f"RAY_EXPERIMENTAL_NOSET_{name}": "1"
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ONEAPI_DEVICE_SELECTOR")
}


def assign_gpus(
    engine: Engine, setting: str, device: torch.device, needs: GpuNeeds | None = None
) -> PlacedEngine:
    """Return the engine with the share of a GPU for each actor.

    Args:
        engine: The nodes; where its `gpus` is None, the actors divide the GPUs equally.
        setting: The run's `device`. With an index, all actors use that one GPU, as they do in a
            parallel job of a sweep.
        device: The device that the setting gives in this process, and so in the server's.
        needs: The memory of the processes, which limits the actors on a GPU; None for no limit.

    Raises:
        ConfigError: The nodes cannot run with the given `gpus`.
    """
    actors = count_actors(engine)
    cards = count_gpus(device)
    gpus = engine.gpus
    own = float(os.environ.get(MEMORY_SHARE, "1"))
    if not cards or gpus == 0:
        _check_without_gpus(gpus, setting, device)
        # On a Mac all actors and the server use its one GPU.
        shared = {MEMORY_SHARE: str(own / (actors + 1))} if device.type == "mps" else {}
        return PlacedEngine(engine.supernodes, engine.cpus, 0.0, actors, 0, shared)
    is_assigned = ":" not in setting and read_assigned_gpu() is not None
    is_pinned = is_assigned or ":" in setting
    usable = [device] if is_pinned else [torch.device(device.type, at) for at in range(cards)]
    # Ray gives all GPUs the same number of actors, and does not say which has the server.
    total = min(map(get_gpu_memory_budget, usable)) if needs else 0
    if gpus is None:
        gpus = _compute_share(_fit_actors(ceil(actors / len(usable)), total, needs))
    _check_available(gpus, cards)
    if is_pinned:
        gpus = _limit_to_one_gpu(gpus, str(device))
        cards = 1
    # A share lies within one GPU. Flower would start more actors, and wait for them forever.
    per_card = int(1 / gpus)
    actors = min(actors, cards * per_card if per_card else cards // int(gpus))
    sharing = min(actors, per_card or 1)
    # The server takes a share of the first GPU, too.
    memory = min(gpus, 1 / (sharing + 1))
    if needs is not None:
        memory = min(memory, _find_share_for_batches(sharing, total, needs))
        if engine.gpus is not None and sharing > (most := _count_fitting_actors(total, needs)):
            log.warning(
                "runtime.gpus=%s puts %d workers on a GPU whose memory may hold only %d;"
                " runtime.gpus=null starts as many as fit",
                engine.gpus,
                sharing,
                most,
            )
    environment = {MEMORY_SHARE: str(own * memory)} | (ALL_VISIBLE if is_pinned else {})
    if is_assigned:
        environment |= GpuShare(device.index, own * memory).to_environment()
    return PlacedEngine(engine.supernodes, engine.cpus, gpus, actors, cards, environment)


def _count_fitting_actors(total: int, needs: GpuNeeds) -> int:
    """Return the number of actors that fit on a GPU of `total` bytes; at least one."""
    return max(1, (total - needs.others) // needs.worker)


def _fit_actors(wanted: int, total: int, needs: GpuNeeds | None) -> int:
    """Limit the `wanted` actors to the number that fit on a GPU of `total` bytes; warn if fewer."""
    if needs is None or wanted <= (most := _count_fitting_actors(total, needs)):
        return wanted
    log.warning(
        "Flower's engine starts %s on each GPU instead of %d: a worker needs about %.1f GB of"
        " the %.1f GB; runtime.gpus sets another share",
        format_count(most, "worker"),
        wanted,
        needs.worker / 1e9,
        total / 1e9,
    )
    return most


def _find_share_for_batches(actors: int, total: int, needs: GpuNeeds) -> float:
    """Return the GPU memory fraction from which an actor sizes its groups of vectorized clients.

    With this fraction, the groups of all `actors` fit next to their data in `total` bytes.
    """
    spare = max((total - needs.others) / actors - needs.worker, 0)
    # A batch of clients takes `GPU_SHARE` of the share, and its CUDA graph as much again.
    return spare / (2 * GPU_SHARE * total)


def _compute_share(actors: int) -> float:
    """Return the share of a GPU with which this many actors fit on it.

    Flower sends the share in float32, where five times 0.2 exceeds 1. Powers of two are exact.

    >>> _compute_share(1), _compute_share(2), _compute_share(3), _compute_share(5)
    (1.0, 0.5, 0.3333, 0.1999)
    """
    return 1 / actors if actors.bit_count() == 1 else (UNITS - 1) // actors / UNITS


def _check_without_gpus(gpus: float | None, setting: str, device: torch.device) -> None:
    """Check `runtime.gpus` against the run's device when the nodes will get no GPU.

    A contradiction causes a warning, or a ConfigError if the nodes would fail.
    """
    if gpus:
        log.warning(
            "runtime.gpus=%s has no effect: with device=%s the nodes train on %s",
            gpus,
            setting,
            device.type,
        )
    elif count_gpus(device) and setting == "auto":
        log.warning(
            "runtime.gpus=0 hides the GPUs from the nodes, which train on the CPU;"
            " runtime.gpus=null gives each node a share"
        )
    elif count_gpus(device):
        raise ConfigError(
            f"runtime.gpus=0 hides the GPUs from the nodes, and device={setting} needs one; use"
            " runtime.gpus=null or device=cpu"
        )


def _check_available(gpus: float, cards: int) -> None:
    """Raise ConfigError unless `gpus` is a fraction of one GPU, or a count that the machine has."""
    if not 1 / UNITS < gpus <= cards or (gpus > 1 and gpus != int(gpus)):
        raise ConfigError(
            f"runtime.gpus must be a fraction of one GPU above {1 / UNITS}, or a whole number up to"
            f" this machine's {cards}, got {gpus}; runtime.gpus=null gives each node a share"
        )


def _limit_to_one_gpu(gpus: float, setting: str) -> float:
    """Cap an actor's GPU share at 1, with a warning, since all actors use the same device."""
    if gpus > 1:
        log.warning("runtime.gpus=%s counts as 1: all nodes use device=%s", gpus, setting)
    return min(gpus, 1.0)
