"""Clients on several processes, GPUs or machines that torchrun, srun or submitit started.

Every process runs the same rounds, with the server's part, and only rank 0 writes files. The
ranks exchange sums or encoded messages, and each keeps the states of its own clients
(`rounds/ranks/`). If a feature may read all states, `DistributedRunner` gives them to every rank.
Processes may share a GPU; they then divide its memory, and exchange results through the host.
"""

import os
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import timedelta
from math import ceil
from threading import Timer
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.client.client import Client
from fedlocal.rounds.client.monitors import TraceStatus
from fedlocal.rounds.cohorts.memory_needs import list_client_state_readers
from fedlocal.rounds.extensions.base import has_synchronous_rounds
from fedlocal.rounds.interfaces import CohortWork, GroupRunner, Runner, RunSize
from fedlocal.rounds.ranks.group import Ranks, all_gather_values
from fedlocal.rounds.ranks.interface import use_reachable_interface
from fedlocal.rounds.ranks.transfers import CREATED_GROUPS
from fedlocal.rounds.run_state import Broadcast, ClientState, Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.runtime.vmapped import Vmapped
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.machine.device import MEMORY_SHARE_VARIABLE, count_gpus
from fedlocal.utils.machine.launchers import (
    LOOPBACK,
    MASTER_ADDRESS_VARIABLE,
    MASTER_PORT_VARIABLE,
    RANK_VARIABLE,
    TASK_GROUP_VARIABLE,
    count_ranks,
    export_torchrun_variables,
    get_rank,
)
from fedlocal.vectors.trees import Tree, take

TIMEOUT_SECONDS = 1800.0
# Seconds after which a task prints that it is still waiting for the other tasks.
NOTICE_SECONDS = 30.0


@dataclass(frozen=True)
class Distributed:
    """Runtime that divides the clients between the processes of `torchrun`, `srun` or submitit.

    Attributes:
        inner: Runtime of each process.
        timeout_seconds: Maximum wait for the slowest process in a round.
    """

    inner: Vmapped = field(default_factory=Vmapped)
    timeout_seconds: float = TIMEOUT_SECONDS

    def __post_init__(self) -> None:
        """Raise ValueError if this process was not started by one of these launchers."""
        export_torchrun_variables()
        if RANK_VARIABLE not in os.environ:
            raise ValueError(
                "runtime=distributed needs the processes of torchrun or srun; start it with"
                " torchrun --nproc-per-node 2 -m fedlocal runtime=distributed ..., or in a Slurm"
                " job with srun fedlocal runtime=distributed ..."
            )

    def connect(self) -> None:
        """Connect to the other processes, once per process."""
        join_process_group(self.timeout_seconds)

    def runner(self, client: Client, ahead: RunSize, status: TraceStatus) -> Runner:
        """See `Runtime.runner`."""
        self.connect()
        # Where clients share the state of a component, every process trains all of them.
        if client.has_mutable_component or not dist.is_initialized():
            return self.inner.runner(client, ahead, status)
        rank_run_size = ahead._replace(clients=ceil(ahead.clients / dist.get_world_size()))
        return DistributedRunner(self.inner.runner(client, rank_run_size, status))


class DistributedRunner:
    """Splits each round's clients among the processes, and gives every process all results.

    The runner `inner` trains this process's share of the clients.
    """

    def __init__(self, inner: Runner) -> None:
        self.inner = inner
        self._ranks: Ranks | None = None

    @property
    def about(self) -> str:
        """See `Runner.about`."""
        return f"{dist.get_world_size()} processes, each: {self.inner.about}"

    def stop_tracing(self, reason: str) -> None:
        """See `Runner.stop_tracing`."""
        self.inner.stop_tracing(reason)

    def run(
        self, states: ClientState, broadcast: Broadcast, plan: CohortWork
    ) -> tuple[ClientState, Upload]:
        """See `Runner.run`."""
        ranks = self._find_ranks_once(broadcast.model.device)
        ranks = ranks.start_agreement_check(broadcast.model, plan.clients)

        def compute_rows(rows: IntArray) -> Tree:
            ids = torch.from_numpy(rows).to(broadcast.model.device)
            rank_states, received = take((states, broadcast), ids)
            return self.inner.run(rank_states, received, _select_clients_round_inputs(plan, rows))

        return _compute_across_ranks(compute_rows, len(plan.clients), ranks)

    def gradients(
        self, models: Tensor, parts: LocalParts, examples: list[IntArray], keys: IntArray
    ) -> Tensor:
        """See `Runner.gradients`."""

        def compute_rows(rows: IntArray) -> Tree:
            ids = torch.from_numpy(rows).to(models.device)
            rank_keys = keys[rows] if keys.size else keys
            rank_examples = [examples[row] for row in rows]
            return self.inner.gradients(models[ids], take(parts, ids), rank_examples, rank_keys)

        return _compute_across_ranks(
            compute_rows, len(examples), self._find_ranks_once(models.device)
        )

    def _find_ranks_once(self, device: torch.device) -> Ranks:
        """Return the process group, which is discovered on first use.

        Discovery waits for all ranks, so `__init__` cannot do it: rank 0 may build a runner alone.
        """
        self._ranks = self._ranks or set_up_ranks(device)
        return self._ranks


def has_multiple_ranks(sim: object) -> bool:
    """Return whether a simulation is distributed over several processes.

    As a side effect, a distributed simulation joins its process group if it has not done so yet.
    """
    if not isinstance(sim, Simulation) or not isinstance(sim.runtime, Distributed):
        return False
    sim.runtime.connect()
    return dist.is_initialized() and dist.get_world_size() > 1


def can_shard_clients(sim: Simulation) -> bool:
    """Return whether a run has several ranks and each needs only its own clients' states."""
    return has_multiple_ranks(sim) and not list_sharding_obstacles(sim)


def list_sharding_obstacles(sim: Simulation) -> list[str]:
    """Name the run's features that force every rank to hold all clients' states; [] if none."""
    runner = sim.runner
    if not isinstance(runner, DistributedRunner):
        return ["a component that changes its own attributes"]
    if not isinstance(runner.inner, GroupRunner):
        return [f"the runner {type(runner.inner).__name__}"]
    return (
        list_client_state_readers(sim) if has_synchronous_rounds(sim) else ["timing=asynchronous"]
    )


def _compute_across_ranks(
    compute_rows: Callable[[IntArray], Tree], count: int, ranks: Ranks
) -> Tree:
    """Split the indices 0 to `count - 1` among the ranks, and all-gather their results.

    Each rank calls `compute_rows` with its indices, which returns tensors with one row per index.
    """
    shares = np.array_split(np.arange(count), ranks.size)
    return ranks.gather_rows(compute_rows(ranks.select_rows(shares)), shares)


def _select_clients_round_inputs(cohort_work: CohortWork, client_positions: IntArray) -> CohortWork:
    """Return a round's training inputs, such as mini-batches, for `client_positions` only."""

    def select_rows(field: Any) -> Any:
        if isinstance(field, list):
            return [field[row] for row in client_positions] if field else field
        return field[client_positions] if len(field) else field

    round_fields = {"personal_steps", "is_last"}
    client_fields = {
        name: select_rows(field)
        for name, field in cohort_work._asdict().items()
        if name not in round_fields
    }
    return cohort_work._replace(**client_fields)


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
