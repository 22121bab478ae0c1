"""Clients on several processes, GPUs or machines that torchrun, srun or submitit started.

Every process runs the same rounds, with the server's part, and only rank 0 writes files. The
ranks exchange sums or encoded messages, and each keeps the states of its own clients
(`rounds/ranks/`). If a feature may read all states, `DistributedRunner` gives them to every rank.
Processes may share a GPU; they then divide its memory, and exchange results through the host.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from math import ceil
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.client import Client
from fedlocal.rounds.extensions.base import has_synchronous_rounds
from fedlocal.rounds.memory_needs import list_client_state_readers
from fedlocal.rounds.ranks.group import Ranks
from fedlocal.rounds.run_state import Broadcast, ClientState, Upload
from fedlocal.rounds.runtime_interface import CohortWork, GroupRunner, Runner, RunSize
from fedlocal.rounds.simulation import Simulation
from fedlocal.rounds.trace_status import TraceStatus
from fedlocal.runtime.rendezvous import TIMEOUT_SECONDS, join_process_group, set_up_ranks
from fedlocal.runtime.vmapped import Vmapped
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.launchers import RANK_VARIABLE, export_torchrun_variables
from fedlocal.vectors.trees import Tree, take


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

    Attributes:
        inner: The runner that trains this process's share of the clients.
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
