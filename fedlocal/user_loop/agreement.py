"""The process groups of workers, and the check that all ranks make the same call."""

import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from fedlocal.rounds.ranks.group import Ranks
from fedlocal.rounds.ranks.transfers import reraise_as_rank_error, use_reachable_interface
from fedlocal.user_loop.model import (
    UserModel,
    compute_ordered_checksum,
    get_local_tensor,
    is_sharded,
)
from fedlocal.user_loop.optimizer import RoundSteps
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.torch_private import get_process_group_timeout

# A GradScaler may skip about 16 steps at the start.
_MIN_SKIPPED_STEPS_FOR_WARNING = 32


class Call(IntEnum):
    """The methods of a `Synchronizer` that communicate, under their names."""

    step = 0
    finish = 1
    global_model = 2


class CommonRound(NamedTuple):
    """The values with which a worker ends a round.

    Attributes:
        rates: The learning rate of each step, averaged over the ranks that took it, [H]. With
            separate rates, one skipped step would move the fixed point of a drift correction.
        gains: The factors of momentum on these steps, averaged likewise, [H].
        proximal_length: The distance of the steps along a constant gradient of 1, with the
            proximal term, averaged over all ranks.
        loss_sum: The sum of the steps' losses, averaged over the ranks of this worker.
        buffer_changes: Whether any rank has changed each buffer that was constant so far.
    """

    rates: FloatArray
    gains: FloatArray
    proximal_length: float
    loss_sum: float
    buffer_changes: list[bool]


class RoundAgreement:
    """Exchanges a small report between all ranks before each transfer, and warns of mistakes.

    Attributes:
        compares_workers: Whether the next report needs the checksum of the local model.
    """

    def __init__(self, groups: WorkerGroups) -> None:
        self._groups = groups
        self.compares_workers = groups.workers.size > 1
        self._num_steps = 0
        self._num_skipped = 0
        self._warnings = set[str]()

    def agree(
        self,
        call: Call,
        round_index: int,
        period: int,
        steps: RoundSteps,
        buffer_changes: Sequence[bool],
        checksums: tuple[int, int],
    ) -> CommonRound:
        """Wait for all ranks, and return the common values of their steps.

        Args:
            call: The method that this rank is in.
            round_index: The index of the current round.
            period: Its planned number of steps.
            steps: This rank's steps in it.
            buffer_changes: Whether this rank has changed each buffer that was constant so far.
            checksums: Checksums of this rank's global model and local model.

        Raises:
            RuntimeError: The ranks are in different methods, or at different steps.
        """
        count = len(steps.rates)
        fields = [
            ("call", "<i8"),
            ("steps", "<i8"),
            ("proximal_length", "<f8"),
            ("loss_sum", "<f8"),
            ("checksums", "<i8", (2,)),
            ("rates", "<f8", (period,)),
            ("gains", "<f8", (period,)),
            ("buffer_changes", "?", (len(buffer_changes),)),
        ]
        report = np.zeros(1, np.dtype(fields))
        report["call"] = call
        report["steps"] = count
        report["proximal_length"] = steps.proximal_length
        report["loss_sum"] = steps.loss_sum
        report["checksums"] = checksums
        report["rates"][0, :count] = steps.rates
        report["gains"][0, :count] = steps.gains
        report["buffer_changes"] = buffer_changes

        ranks = self._groups.everyone
        payload = torch.from_numpy(report.view(np.uint8))
        parts = ranks.start_gathering_bytes(payload, [len(payload)] * ranks.size)()
        reports = torch.cat(parts).numpy().view(report.dtype)
        _check_same_call(reports, round_index)

        by_worker = reports.reshape(-1, self._groups.ranks_per_worker)
        rates = reports["rates"][:, :count]
        if call is not Call.global_model:
            self._warn_of_skipped_steps(rates)
            self._warn_of_checksums(by_worker["checksums"], has_moved=bool((rates > 0).any()))
        return CommonRound(
            rates=_average_taken_steps(rates),
            gains=_average_taken_steps(reports["gains"][:, :count]),
            proximal_length=float(reports["proximal_length"].mean()),
            loss_sum=float(by_worker["loss_sum"][self._groups.workers.rank].mean()),
            buffer_changes=[bool(column.any()) for column in reports["buffer_changes"].T],
        )

    def _warn_of_skipped_steps(self, rates: FloatArray) -> None:
        self._num_steps += rates.shape[1]
        self._num_skipped += int(np.isnan(rates).all(0).sum())
        if self._num_skipped >= max(_MIN_SKIPPED_STEPS_FOR_WARNING, self._num_steps / 2):
            self._warn_once(
                "at least half of the calls of sync.step() followed no optimizer step, so rounds"
                " are shorter than the period; with gradient accumulation, call it only after the"
                " last batch"
            )

    def _warn_of_checksums(self, checksums: np.ndarray, has_moved: bool) -> None:
        """Warn of unexpected checksums [workers, ranks of a worker, 2]."""
        global_models_agree, local_models_agree = (checksums == checksums[0]).all((0, 1))
        if not global_models_agree:
            self._warn_once(
                "the workers have computed different global models. Different processors round"
                " differently; on equal ones, a component of the strategy is not deterministic"
            )
        if self.compares_workers and has_moved:
            self.compares_workers = False
            if local_models_agree:
                self._warn_once(
                    "all workers have taken identical steps. Give each rank different data, and"
                    " pass the DDP wrapper to synchronize, not its .module"
                )

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings and self._groups.everyone.rank == 0:
            warn(message, stacklevel=2)
        self._warnings.add(message)


def check_on_all_ranks[T](
    ranks: Ranks, prepare: Callable[[], tuple[T, Mapping[str, Any]]], advice: str
) -> T:
    """Call `prepare`, and raise ValueError on all ranks if it fails or differs on any.

    Args:
        ranks: All ranks, which must call this together.
        prepare: Returns a result, and named values that must be equal on all ranks.
        advice: The remedy for values that differ.
    """
    try:
        result, values = prepare()
    except ValueError as error:
        gather_objects(ranks, str(error))
        raise
    outcomes = gather_objects(ranks, values)
    for rank, outcome in enumerate(outcomes):
        if isinstance(outcome, str):
            raise ValueError(f"on rank {rank}, {outcome}")
    for rank, outcome in enumerate(outcomes):
        if difference := describe_difference(outcome, outcomes[0], "on rank 0"):
            raise ValueError(f"on rank {rank}, {difference}; {advice}")
    return result


def describe_difference(values: Mapping[str, Any], other: Mapping[str, Any], place: str) -> str:
    """Name the first value that differs from the `other` one, at `place`; "" if none does.

    >>> describe_difference({"seed": 1}, {"seed": 0}, "on rank 0")
    'seed is 1, but 0 on rank 0'
    """
    for key in {**values, **other}:
        if values.get(key) != other.get(key):
            return f"{key} is {values.get(key, 'absent')}, but {other.get(key, 'absent')} {place}"
    return ""


def _check_same_call(reports: np.ndarray, round_index: int) -> None:
    calls = [
        f"sync.{Call(report['call']).name}() after {report['steps']} steps" for report in reports
    ]
    for rank, call in enumerate(calls):
        if call != calls[0]:
            advice = "all ranks must take equally many steps, as with a DistributedSampler"
            if Call.global_model in reports["call"]:
                advice = "with this method, all ranks must call sync.global_model() together"
            raise RuntimeError(
                f"in round {round_index + 1}, rank 0 is in {calls[0]}, but rank {rank} is in"
                f" {call}; {advice}"
            )


def _average_taken_steps(values: FloatArray) -> FloatArray:
    """Average [ranks, H] over the ranks that are not NaN; 0 where all are."""
    return np.nansum(values, 0) / np.maximum(1, np.isfinite(values).sum(0))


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
