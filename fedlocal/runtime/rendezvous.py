"""Connect the processes of a run, and find out which of them share a GPU."""

import os
import socket
import sys
from dataclasses import replace
from datetime import timedelta
from threading import Timer
from typing import Any

import torch
import torch.distributed as dist

from fedlocal.rounds.ranks.group import Ranks, all_gather_values
from fedlocal.rounds.ranks.interface import use_reachable_interface
from fedlocal.rounds.ranks.transfers import CREATED_GROUPS
from fedlocal.utils.device import MEMORY_SHARE_VARIABLE, count_gpus
from fedlocal.utils.launchers import (
    LOOPBACK,
    MASTER_ADDRESS_VARIABLE,
    MASTER_PORT_VARIABLE,
    TASK_GROUP_VARIABLE,
    count_ranks,
    get_rank,
)

TIMEOUT_SECONDS = 1800.0
# Seconds after which a task prints that it is still waiting for the other tasks.
NOTICE_SECONDS = 30.0


def join_process_group(timeout_seconds: float = TIMEOUT_SECONDS) -> None:
    """Join the `torch.distributed` process group; later calls only update its timeout.

    Raises:
        ValueError: The tasks of srun or submitit have not found one another.
    """
    timeout = timedelta(seconds=timeout_seconds)
    if dist.is_initialized():
        # A user's own group keeps its timeout.
        if dist.group.WORLD in CREATED_GROUPS:
            for group in CREATED_GROUPS:
                group.set_timeout(timeout)
                CREATED_GROUPS[group] = timeout
        return
    has_tasks = TASK_GROUP_VARIABLE in os.environ
    if has_tasks and count_ranks() == 1:
        return
    store = (
        _create_slurm_store_kwargs(timeout)
        if has_tasks
        else _create_torchrun_restart_kwargs(timeout)
    )
    # NCCL would start at once, also for ranks that share a GPU or use none.
    with use_reachable_interface(count_ranks()):
        dist.init_process_group("gloo", timeout=timeout, **store)
    CREATED_GROUPS.clear()
    CREATED_GROUPS[dist.group.WORLD] = timeout


def set_up_ranks(device: torch.device) -> Ranks:
    """Set up communication between the ranks, and return this process's handle for it.

    NCCL is used if it is available and each rank has its own GPU. Ranks that share a `device` each
    get an equal share of its memory budget. All processes must call this together.
    """
    device_ids = all_gather_values(_identify_device(device))
    os.environ[MEMORY_SHARE_VARIABLE] = str(1 / device_ids.count(_identify_device(device)))
    ranks = Ranks(dist.get_rank(), len(device_ids), torch.device("cpu"))
    can_use_nccl = all_gather_values(device.type == "cuda" and dist.is_nccl_available())
    # NCCL refuses two processes on one GPU.
    if not all(can_use_nccl) or len({*device_ids}) < len(device_ids):
        return ranks
    hosts = {device_id.partition(" ")[0] for device_id in device_ids}
    nccl_ranks = replace(ranks, exchange_device=device, keeps_updates_on_device=len(hosts) == 1)
    if dist.group.WORLD not in CREATED_GROUPS:
        return nccl_ranks if "nccl" in dist.get_backend() else ranks
    if len(CREATED_GROUPS) == 1:
        timeout = CREATED_GROUPS[dist.group.WORLD]
        CREATED_GROUPS[dist.new_group(timeout=timeout, backend="nccl", device_id=device)] = timeout
    return replace(nccl_ranks, group=[*CREATED_GROUPS][1])


def _identify_device(device: torch.device) -> str:
    """Return an id of a device that all processes agree on: the host name and the GPU's UUID.

    A GPU's index is used only if it has no UUID, since a scheduler may show each process a
    different GPU as number 0.
    """
    properties = count_gpus(device) and torch.get_device_module(device).get_device_properties(
        device
    )
    return f"{socket.gethostname()} {getattr(properties, 'uuid', device)}"


def _create_slurm_store_kwargs(timeout: timedelta) -> dict[str, Any]:
    """Create the TCP store through which the tasks of srun or submitit connect; rank 0 serves it.

    Returns:
        The arguments `store`, `rank` and `world_size` of `init_process_group`.
    """
    host = os.environ[MASTER_ADDRESS_VARIABLE]
    port = int(os.environ[MASTER_PORT_VARIABLE])
    rank = get_rank()
    size = count_ranks()
    message = f"fedlocal: task {rank} of {size} waits for the other tasks at {host}:{port}"
    notice = Timer(NOTICE_SECONDS, print, [message], {"file": sys.stderr, "flush": True})
    notice.start()
    try:
        # torch itself listens on all interfaces.
        is_local = rank == 0 and host == LOOPBACK
        listener = socket.create_server((host, port)).detach() if is_local else None
        store = dist.TCPStore(host, port, size, rank == 0, timeout, master_listen_fd=listener)  # pyright: ignore
    except (OSError, dist.DistError) as error:
        raise ValueError(
            f"task {rank} of {size} has not met the other tasks at {host}:{port}; all of them must"
            f" run the same command, and {MASTER_ADDRESS_VARIABLE} and {MASTER_PORT_VARIABLE}"
            f" choose another address ({str(error).strip().splitlines()[0]})"
        ) from error
    finally:
        notice.cancel()
    # The port may belong to another job.
    job_store = dist.PrefixStore(os.environ[TASK_GROUP_VARIABLE], store)  # pyright: ignore
    return {"store": job_store, "rank": rank, "world_size": size}


def _create_torchrun_restart_kwargs(timeout: timedelta) -> dict[str, Any]:
    """Return `init_process_group` arguments with a fresh store after a restart by torchrun.

    The old store holds the addresses of the ended processes. The result is {} without a restart,
    and on several machines, which need not count the same number of restarts.
    """
    restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    if restarts == "0" or os.environ.get("GROUP_WORLD_SIZE") != "1":
        return {}
    store, rank, size = next(dist.rendezvous("env://", timeout=timeout))  # pyright: ignore
    store.set_timeout(timeout)
    fresh = dist.PrefixStore(f"restart{restarts}", store)  # pyright: ignore
    return {"store": fresh, "rank": rank, "world_size": size}
