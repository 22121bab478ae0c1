"""Clients on several processes, GPUs or machines that `torchrun` started.

Every process runs the same rounds. Each trains its share of the cohort, and all receive the results
of the others, so that every process continues with the same state. Only rank 0 writes files.
Processes may share a GPU; they then divide its memory, and exchange results through the host.
"""

import os
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from math import ceil
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.component_watch import watch_of
from fedlocal.rounds.run_state import Broadcast, ClientState, Upload
from fedlocal.rounds.runtime_interface import ClientParts, CohortWork, Runner, RunSize
from fedlocal.runtime.vmapped import Vmapped
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.device import MEMORY_SHARE, gpu_count, has_float64
from fedlocal.vectors.trees import Tree, leaves, like, take

T = TypeVar("T")

# Variable that torchrun sets in each of its processes.
RANK = "RANK"


@dataclass(frozen=True)
class Distributed:
    """Runtime that divides each cohort between the processes of `torchrun`.

    Attributes:
        inner: Runtime of each process.
        timeout_seconds: Maximum wait for the slowest process in a round.
    """

    inner: Vmapped = field(default_factory=Vmapped)
    timeout_seconds: float = 1800.0

    def __post_init__(self) -> None:
        """Raise ValueError if this process was not started by `torchrun`."""
        if RANK not in os.environ:
            raise ValueError(
                "runtime=distributed needs the processes of torchrun; start it with"
                " torchrun --nproc-per-node 2 -m fedlocal runtime=distributed ..."
            )

    def connect(self) -> None:
        """Connect to the other processes, once per process."""
        if not dist.is_initialized():
            # Each type of device has its own library; NCCL starts at its first use.
            has_nccl = torch.cuda.is_available() and dist.is_nccl_available()
            backend = "cpu:gloo,cuda:nccl" if has_nccl else "gloo"
            timeout = timedelta(seconds=self.timeout_seconds)
            dist.init_process_group(backend, timeout=timeout, **_after_restart(timeout))

    def runner(self, client: ClientParts, ahead: RunSize) -> "Runner | DistributedRunner":
        """See `Runtime.runner`."""
        self.connect()
        if (watch := watch_of(client)) is not None and watch.reason:
            # Clients share the state of a component, so every process trains all of them.
            return self.inner.runner(client, ahead)
        of_process = ahead._replace(clients=ceil(ahead.clients / dist.get_world_size()))
        return DistributedRunner(self.inner.runner(client, of_process))


class DistributedRunner:
    """See `Distributed`."""

    def __init__(self, inner: Runner) -> None:
        self._inner = inner
        self._exchange_on: torch.device | None = None

    @property
    def about(self) -> str:
        """See `Runner.about`."""
        return f"{dist.get_world_size()} processes, each: {self._inner.about}"

    def stop_tracing(self, reason: str) -> None:
        """See `Runner.stop_tracing`."""
        self._inner.stop_tracing(reason)

    def run(
        self, states: ClientState, broadcast: Broadcast, plan: CohortWork
    ) -> tuple[ClientState, Upload]:
        """See `Runner.run`."""
        _check_agreement(broadcast.model, plan.clients)

        def of_rows(rows: IntArray) -> Tree:
            ids = torch.from_numpy(rows).to(broadcast.model.device)
            of_process, received = take((states, broadcast), ids)
            return self._inner.run(of_process, received, _work_of_rows(plan, rows))

        return _divided(of_rows, len(plan.clients), self._joined(broadcast.model.device))

    def gradients(
        self, models: Tensor, other_parts: LocalParts, examples: list[IntArray], keys: IntArray
    ) -> Tensor:
        """See `Runner.gradients`."""

        def of_rows(rows: IntArray) -> Tree:
            ids = torch.from_numpy(rows).to(models.device)
            picked = keys[rows] if keys.size else keys
            parts = [examples[row] for row in rows]
            return self._inner.gradients(models[ids], take(other_parts, ids), parts, picked)

        return _divided(of_rows, len(examples), self._joined(models.device))

    def _joined(self, device: torch.device) -> torch.device:
        """Return the device of exchanges; the first call takes this process's share of its GPU.

        This waits for all processes, so it belongs to a round: rank 0 alone may make a runner.
        """
        if self._exchange_on is None:
            cards = [""] * dist.get_world_size()
            dist.all_gather_object(cards, _card(device))
            os.environ[MEMORY_SHARE] = str(1 / cards.count(_card(device)))
            # NCCL refuses two processes on one GPU.
            direct = "nccl" in dist.get_backend() and len({*cards}) == len(cards)
            self._exchange_on = device if direct and device.type == "cuda" else torch.device("cpu")
        return self._exchange_on


def _card(device: torch.device) -> str:
    """Return a name of a device that is the same in all processes that use it.

    An index is not: a scheduler may show each process another GPU as number 0.
    """
    known = gpu_count(device) and torch.get_device_module(device).get_device_properties(device)
    return f"{socket.gethostname()} {getattr(known, 'uuid', device)}"


def _after_restart(timeout: timedelta) -> dict[str, Any]:
    """Return a rendezvous store without the addresses of processes that torchrun has ended.

    On one machine only: several need not count the same number of restarts.
    """
    restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    if restarts == "0" or os.environ.get("GROUP_WORLD_SIZE") != "1":
        return {}
    store, rank, size = next(dist.rendezvous("env://", timeout=timeout))  # pyright: ignore
    store.set_timeout(timeout)
    fresh = dist.PrefixStore(f"restart{restarts}", store)  # pyright: ignore
    return {"store": fresh, "rank": rank, "world_size": size}


def from_first(runtime: Distributed, value: T) -> T:
    """Return the value of rank 0 on every rank."""
    runtime.connect()
    values = [value]
    dist.broadcast_object_list(values)
    return values[0]


def _divided(of_rows: Callable[[IntArray], Tree], count: int, via: torch.device) -> Tree:
    """Compute a share of `count` rows in each process, and return all of them in each."""
    shares = np.array_split(np.arange(count), dist.get_world_size())
    # A process without a row computes the first one, which says what the others will send.
    of_process = shares[dist.get_rank()] if len(shares[dist.get_rank()]) else np.array([0])
    return _gathered(of_rows(of_process), [len(share) for share in shares], via)


def _gathered(of_process: Tree, counts: list[int], via: torch.device) -> Tree:
    """Return the rows of all processes, in one exchange of bytes.

    Args:
        of_process: Rows of this process, every tensor [n, ...].
        counts: Number of rows of each process.
        via: Device on which the bytes are exchanged.
    """
    parts = [t.reshape(len(t), -1).contiguous().view(torch.uint8) for t in leaves(of_process)]
    sent = torch.cat(parts, 1).to(via)
    # Every process sends equally many rows.
    sent = torch.cat([sent, sent[:1].expand(max(counts) - len(sent), -1)])[: max(counts)]
    received = [torch.empty_like(sent) for _ in counts]
    dist.all_gather(received, sent)
    rows = torch.cat([each[:count] for each, count in zip(received, counts, strict=True)])
    split = rows.split([part.shape[1] for part in parts], 1)
    return like(
        of_process, [_restored(each, t) for each, t in zip(split, leaves(of_process), strict=True)]
    )


def _restored(data: Tensor, example: Tensor) -> Tensor:
    """Return the rows [S, ...] whose bytes are given, [S, bytes]."""
    # A copy, so that it begins where a number may.
    whole = data.to(example.device, copy=True, memory_format=torch.contiguous_format)
    return whole.view(example.dtype).reshape(len(data), *example.shape[1:])


def _work_of_rows(plan: CohortWork, rows: IntArray) -> CohortWork:
    """Return the work of some members of a cohort."""

    def picked(field: Any) -> Any:
        if isinstance(field, list):
            return [field[row] for row in rows] if field else field
        return field[rows] if len(field) else field

    of_round = {"personal_steps", "is_last"}
    rows_of = {
        name: picked(field) for name, field in plan._asdict().items() if name not in of_round
    }
    return plan._replace(**rows_of)


def _check_agreement(models: Tensor, clients: IntArray) -> None:
    """Raise RuntimeError if the processes are about to train from different models or clients."""
    total = float((models if has_float64(models.device) else models.cpu()).sum(dtype=torch.float64))
    ours = torch.tensor([total, clients.sum(), len(clients)], dtype=torch.float64)
    first = ours.clone()
    dist.broadcast(first, 0)
    # A model that diverged is the same NaN on all of them.
    if not torch.allclose(first, ours, rtol=0, atol=0, equal_nan=True):
        raise RuntimeError(
            f"rank {dist.get_rank()} computes a different model from rank 0; all processes need"
            " the same configuration, versions and kind of processor"
        )
