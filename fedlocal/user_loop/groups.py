"""The process groups of workers. They are our own, so that no collective of the user meets ours."""

import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from fedlocal.rounds.ranks.group import Ranks
from fedlocal.rounds.ranks.interface import use_reachable_interface
from fedlocal.rounds.ranks.transfers import reraise_as_rank_error
from fedlocal.user_loop.model import (
    UserModel,
    compute_ordered_checksum,
    get_local_tensor,
    is_sharded,
)
from fedlocal.utils.torch_private import get_process_group_timeout


@dataclass(frozen=True)
class _WorkerRanks(Ranks):
    """The workers, as the ranks of a round's exchange; `rank` and `size` count workers.

    Attributes:
        replicas: The group of this worker's ranks if each holds the whole model. Only the first of
            them then sends to other workers, and passes on what it receives.
        pending: The waits of the transfers that have started, in order.
    """

    replicas: Any = None
    pending: list[Callable[[], Any]] = field(default_factory=list)

    def start_sum(self, part: Tensor) -> Callable[[], Tensor]:
        wait = super().start_sum(part) if self._uses_link else lambda: part
        return self._keep_until_waited(lambda: self._pass_on(wait()))

    def start_gathering_bytes(
        self, payload: Tensor, lengths: list[int] | None = None
    ) -> Callable[[], list[Tensor]]:
        sizes = self._gather_lengths(payload) if lengths is None else lengths

        def allocate() -> list[Tensor]:
            return [payload.new_empty(size, device=self.exchange_device) for size in sizes]

        wait = super().start_gathering_bytes(payload, sizes) if self._uses_link else allocate
        return self._keep_until_waited(lambda: [*map(self._pass_on, wait())])

    def transfer_tensors(
        self, tensors: list[Tensor], source: int, target: int | None
    ) -> list[Tensor]:
        received = [super().transfer_tensors(tensors, source, target) if self._uses_link else []]
        if self.replicas is not None:
            dist.broadcast_object_list(received, group=self.replicas, group_src=0)
        return received[0]

    def wait_for_all(self) -> None:
        """Complete the transfers whose results nobody needs."""
        while self.pending:
            self.pending.pop(0)()

    @property
    def _uses_link(self) -> bool:
        return self.replicas is None or dist.get_rank(self.replicas) == 0

    def _gather_lengths(self, payload: Tensor) -> list[int]:
        length = torch.tensor([len(payload)], device="cpu").view(torch.uint8)
        parts = self.start_gathering_bytes(length, [len(length)] * self.size)()
        return [int(part.view(torch.int64)) for part in parts]

    def _pass_on(self, tensor: Tensor) -> Tensor:
        if self.replicas is None:
            return tensor
        return broadcast_from_first(tensor, self.replicas, self.exchange_device)

    def _keep_until_waited[T](self, wait: Callable[[], T]) -> Callable[[], T]:
        # A function that referred to itself would keep the tensors until a garbage collection.
        def wait_and_forget() -> T:
            self.pending.remove(wait)
            return wait()

        self.pending.append(wait)
        return wait_and_forget


class WorkerGroups:
    """The groups within and between workers, each of which has consecutive ranks.

    Attributes:
        everyone: All ranks, on the CPU.
        inside: The process group of this worker's ranks.
        workers: The workers, between which this rank exchanges updates.
        ranks_per_worker: The number of ranks of each worker.
        threads: The smallest number of threads of any rank.
    """

    def __init__(self, everyone: Ranks, ranks_per_worker: int, model: UserModel) -> None:
        """Create the groups; all ranks must call this together."""
        self.everyone = everyone
        self.ranks_per_worker = ranks_per_worker
        backend, device = _choose_backend(model.device)
        grid = np.arange(everyone.size).reshape(-1, ranks_per_worker)
        self.inside = _create_own_group(grid, backend)
        across = _create_own_group(grid.T, backend)
        machines = gather_objects(everyone, (socket.gethostname(), torch.get_num_threads()))
        self.threads = min(threads for _, threads in machines)
        is_one_host = len({host for host, _ in machines}) == 1
        self.workers = _WorkerRanks(
            rank=everyone.rank // ranks_per_worker,
            size=len(grid),
            exchange_device=device,
            group=across,
            cpu_group=across,
            keeps_updates_on_device=is_one_host and device.type != "cpu",
            replicas=self.inside if ranks_per_worker > 1 and not model.is_sharded else None,
        )

    def copy_from_first_rank(self, tensors: Mapping[str, Tensor]) -> None:
        """Give all ranks the values of rank 0, or the shards of worker 0, where they differ."""
        dense = [tensor for tensor in tensors.values() if tensor.layout is torch.strided]
        checksums = np.array(gather_objects(self.everyone, [*map(compute_ordered_checksum, dense)]))
        by_worker = checksums.reshape(self.workers.size, self.ranks_per_worker, len(dense))
        for index, tensor in enumerate(dense):
            column = by_worker[:, :, index]
            if (column == (column[0] if is_sharded(tensor) else column[0, 0])).all():
                continue
            local = get_local_tensor(tensor)
            device = self.workers.exchange_device
            if is_sharded(tensor) or dist.get_rank(self.inside) == 0:
                local.copy_(broadcast_from_first(local, self.workers.group, device))
            if not is_sharded(tensor):
                local.copy_(broadcast_from_first(local, self.inside, device))


def connect_all_ranks() -> Ranks:
    """Create a group of all ranks for small messages on the CPU."""
    if not dist.is_initialized():
        raise ValueError(
            "synchronize needs a process group; call torch.distributed.init_process_group first,"
            " and start the script with torchrun"
        )
    size = dist.get_world_size()
    group = _create_own_group(np.arange(size)[None], "gloo")
    return Ranks(dist.get_rank(), size, torch.device("cpu"), group, cpu_group=group)


@reraise_as_rank_error()
def gather_objects[T](ranks: Ranks, value: T) -> list[T]:
    """Return a picklable value of each rank."""
    values: list[Any] = [None] * ranks.size
    dist.all_gather_object(values, value, ranks.cpu_group)
    return values


@reraise_as_rank_error()
def broadcast_from_first(tensor: Tensor, group: Any, exchange_device: torch.device) -> Tensor:
    """Return the values of a group's first rank; `tensor` may be overwritten."""
    data = tensor.to(exchange_device).contiguous()
    if data.numel():
        dist.broadcast(data.view(-1).view(torch.uint8), group=group, group_src=0)
    return data.to(tensor.device)


def _choose_backend(device: torch.device) -> tuple[str, torch.device]:
    """Return the backend of our groups, and the device on which updates travel."""
    backends = dict(entry.split(":") for entry in dist.get_backend_config().split(","))
    backend = backends.get(device.type, "gloo")
    if device.type == "cpu" or backend == "gloo":
        return "gloo", torch.device("cpu")
    return f"cpu:gloo,{device.type}:{backend}", device


def _create_own_group(members: np.ndarray, backend: str) -> Any:
    """Create a group for each row of ranks, with the user's timeout; return this rank's group."""
    timeout = get_process_group_timeout(dist.group.WORLD)
    is_needed = "gloo" not in dist.get_backend_config()
    with use_reachable_interface(dist.get_world_size(), is_needed):
        return dist.new_subgroups_by_enumeration(members.tolist(), timeout, backend)[0]
