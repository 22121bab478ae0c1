"""One rank's part of a worker: the rounds of all buckets, its buffers, and its saved state."""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.migrations import upgrade
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.ranks.group import RoundFlags
from fedlocal.rounds.ranks.population import RankPopulation
from fedlocal.slots.correction.base import NoCorrection
from fedlocal.slots.link_checks import check_compressor_formats, check_uplink_density
from fedlocal.slots.strategy import Strategy
from fedlocal.user_loop.agreement import CommonRound, describe_difference
from fedlocal.user_loop.bucket import Bucket, BucketSetup
from fedlocal.user_loop.groups import WorkerGroups, broadcast_from_first
from fedlocal.user_loop.model import (
    UserModel,
    compute_ordered_checksum,
    copy_to_cpu,
    get_local_tensor,
    slice_parameters,
)
from fedlocal.user_loop.optimizer import UserOptimizer, get_dense_gradient
from fedlocal.user_loop.requirements import find_whole_model_component
from fedlocal.utils.arrays import FloatArray
from fedlocal.vectors.trees import BufferSpec, Tree, is_present, leaves, tree_map, unflatten_like

# One bucket is encoded while the previous one travels. More would add memory.
_BUCKETS_IN_FLIGHT = 2

# Float32 would round away the growth of a large counter, so these buffers travel as changes.
_WIDE_DTYPES = (torch.int32, torch.int64, torch.float64)


class Worker:
    """Applies a strategy to this rank's model. It counts no steps, and checks no other rank.

    Attributes:
        model: The user's model.
        optimizer: The user's optimizer.
        groups: The process groups.
        buffers: The buffers that rounds average; the first bucket carries them.
        buckets: One bucket for the whole model, or several if the strategy is elementwise.
    """

    def __init__(
        self,
        model: UserModel,
        optimizer: UserOptimizer,
        strategy: Strategy,
        groups: WorkerGroups,
        examples: FloatArray,
        seed: int,
    ) -> None:
        """Begin the first round; `examples` holds each worker's number of examples."""
        self.model = model
        self.optimizer = optimizer
        self.groups = groups
        self.buffers = ChangingBuffers(model)
        self.buckets: list[Bucket] = []
        self._is_corrected = type(strategy.correction) is not NoCorrection
        strategy = replace(strategy, inner=optimizer.stand_in)
        self._is_elementwise = find_whole_model_component(strategy) is None
        for slices in slice_parameters(model, self._is_elementwise):
            population = RankPopulation(
                ranks=groups.workers, threads=groups.threads, flags=RoundFlags()
            )
            setup = BucketSetup(strategy.bind(slices.spec), slices.like, seed, population, examples)
            setup.strategy.mixing.check_cohort(len(examples), 0)
            check_compressor_formats(setup.strategy, slices.like)
            check_uplink_density(setup.strategy, slices.like)
            self.buckets.append(Bucket(setup, slices, model.trained, optimizer))

    def compute_corrected_gradients(self) -> list[tuple[Tensor, Tensor]]:
        """Return the parameters with their corrected gradients; none without a correction.

        A parameter that this step has not used has a gradient of zero, and is corrected too.
        """
        if not self._is_corrected:
            return []
        trained = {name: p for name, p in self.model.trained.items() if p.requires_grad}
        optional = {name: get_dense_gradient(name, p) for name, p in trained.items()}
        gradients = {name: one for name, one in optional.items() if one is not None}
        corrected = {name: torch.empty_like(p) for name, p in trained.items()}
        (optimizer,) = self.optimizer.wrapped
        lr = float(optimizer.param_groups[0]["lr"])
        # A fused optimizer gets scaled gradients from a GradScaler, and divides them itself.
        scale = getattr(optimizer, "grad_scale", None)
        for bucket in self.buckets:
            gradient = bucket.slices.read(gradients)
            if scale is None:
                direction = bucket.correct_gradient(gradient, lr)
            else:
                direction = scale * bucket.correct_gradient(gradient / scale, lr)
            bucket.slices.write(corrected, direction)
        return [(trained[name], gradient) for name, gradient in corrected.items()]

    def send_early(self) -> None:
        """Start the transfers that overlap with the local steps of a new round."""
        for bucket in self.buckets:
            bucket.send_early()

    def end_round(self, common: CommonRound) -> Tensor | None:
        """Exchange the updates, and begin the next round.

        Returns:
            The workers' mean loss; it may be None if the strategy does not read it.
        """
        self.optimizer.stand_in.gains[:] = common.gains.tolist()
        self.buffers.add_changes(common.buffer_changes)
        self.model.reshard()
        first = self.buckets[0]
        buffers = self.buffers.read(like=first.slices.like)
        # As in DDP, the buffers of a worker's first rank count. Without shards, only it sends.
        if self.model.is_sharded and is_present(buffers):
            device = self.groups.workers.exchange_device
            buffers = broadcast_from_first(buffers, self.groups.inside, device)
        dense = first.prepare_dense_round(common) if self._is_elementwise else None
        in_flight = deque[Callable[[], Tensor | None]]()
        losses: list[Tensor | None] = []
        for bucket in self.buckets:
            own_buffers = buffers if bucket is first else ()
            in_flight.append(bucket.start_exchange(common, own_buffers, dense))
            if len(in_flight) == _BUCKETS_IN_FLIGHT:
                losses.append(in_flight.popleft()())
        losses += [finish_round() for finish_round in in_flight]
        self.buffers.write_mean(first.server.buffers)
        self.optimizer.begin_round()
        return losses[0]

    def write_global_model(self) -> None:
        """Write the global model of the last completed round into the user's model."""
        self.model.reshard()
        for bucket in self.buckets:
            bucket.slices.write(self.model.trained, bucket.compute_global_model())
        self.buffers.write_global_values()


class ChangingBuffers:
    """The buffers that any rank has changed so far, which every round averages.

    The others are never sent: a constant mask may be larger than the model, or infinite.

    Attributes:
        constant: The initial checksum of each buffer that has not changed, by name.
        global_values: The values after the last round of the changing and the wide buffers.
    """

    def __init__(self, model: UserModel) -> None:
        self._model = model
        buffers = model.collect_buffers()
        self._shapes = {name: buffer.shape for name, buffer in buffers.items()}
        self.constant = {name: compute_ordered_checksum(one) for name, one in buffers.items()}
        self.global_values = {
            name: one.detach().clone() for name, one in buffers.items() if one.dtype in _WIDE_DTYPES
        }

    def find_changes(self) -> list[bool]:
        """Return for each entry of `constant` whether this rank has changed it."""
        buffers = self._model.collect_buffers()
        for name, buffer in buffers.items():
            if buffer.shape != self._shapes[name]:
                raise RuntimeError(
                    f"the buffer {name} has changed its shape, so it cannot be averaged; register"
                    " it with persistent=False"
                )
        values = copy_to_cpu(get_local_tensor(buffers[name]) for name in self.constant)
        pairs = zip(values, self.constant.values(), strict=True)
        return [compute_ordered_checksum(value) != checksum for value, checksum in pairs]

    def add_changes(self, changes: Sequence[bool]) -> None:
        """Average from now on the entries of `constant` for which `changes` is true."""
        pairs = zip(self.constant.items(), changes, strict=True)
        self.constant = dict(entry for entry, has_changed in pairs if not has_changed)

    def read(self, like: Tensor) -> Tree:
        """Return the changing buffers as a vector [B] with the dtype of `like`; () for none."""
        spec = self._build_spec()
        values = self._model.collect_buffers()
        values |= {name: values[name] - base for name, base in self._collect_bases().items()}
        return spec.flat(values, like).to(like) if spec.names else ()

    def write_mean(self, mean: Tree) -> None:
        """Copy the mean of the workers' results of `read` into the model."""
        if is_present(mean):
            values = self._build_spec().named(mean)
            values |= {name: values[name] + base for name, base in self._collect_bases().items()}
            self.global_values |= values
            self.write_global_values()

    def write_global_values(self) -> None:
        """Copy the values after the last round into the model."""
        self._model.load_tensors(self.global_values)

    def _build_spec(self) -> BufferSpec:
        names = tuple(name for name in self._shapes if name not in self.constant)
        return BufferSpec.from_names(names, self._model.module)

    def _collect_bases(self) -> dict[str, Tensor]:
        """Return the finite values from which the changes of the wide buffers count."""
        return {
            name: value.nan_to_num(0, 0, 0)
            for name, value in self.global_values.items()
            if name not in self.constant and value.dtype in _WIDE_DTYPES
        }


def read_saved_state(saved: Any, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a saved state; raise ValueError unless a rank with these settings has saved it."""
    if not isinstance(saved, Mapping) or "fedlocal_format" not in saved:
        raise ValueError("this is no result of sync.state_dict(); load the state that it returned")
    state = upgrade("synchronize", {**saved, "format": saved["fedlocal_format"]}, "this state")
    if difference := describe_difference(settings, state["settings"], "in the saved state"):
        key = "the strategy's mixing"
        has_lost_weights = "'uniform'" in state["settings"][key] and "'examples'" in settings[key]
        remedy = "; give the strategy weights='uniform'" * has_lost_weights
        raise ValueError(
            f"{difference}; each rank must load the state that it has saved, with the same"
            f" settings{remedy}"
        )
    return state


def export_worker(worker: Worker) -> dict[str, Any]:
    """Return the weights, the optimizer and the strategy's states; tensors are not copied."""
    tensors = worker.model.collect_tensors()
    return {
        "model": {name: get_local_tensor(tensor) for name, tensor in tensors.items()},
        "optimizers": [one.state_dict() for one in worker.optimizer.wrapped],
        "constant_buffers": dict(worker.buffers.constant),
        "global_buffers": dict(worker.buffers.global_values),
        "buckets": [export_tree((b.server._replace(buffers=()), b.client)) for b in worker.buckets],
    }


def restore_worker(worker: Worker, state: Mapping[str, Any], round_index: int) -> None:
    """Continue the round `round_index` from a result of `export_worker`."""
    sizes = [len(bucket.slices.like) for bucket in worker.buckets]
    for bucket, saved in zip(worker.buckets, _resize_buckets(state["buckets"], sizes), strict=True):
        states = restore_tree((bucket.server._replace(buffers=()), bucket.client), saved)
        bucket.begin_round(round_index, *states)
    worker.model.load_tensors(state["model"])
    worker.buffers.constant = dict(state["constant_buffers"])
    worker.buffers.global_values = {
        name: value.to(worker.model.device) for name, value in state["global_buffers"].items()
    }
    for optimizer, saved in zip(worker.optimizer.wrapped, state["optimizers"], strict=True):
        optimizer.load_state_dict(saved)


def _resize_buckets(buckets: Sequence[list[Any]], sizes: list[int]) -> Sequence[list[Any]]:
    """Return the leaves of saved buckets for buckets of these sizes, as on another device.

    In every layout, the buckets hold the weights in the same order. A bucket's first leaf is its
    part of the global models, [A, P].
    """
    saved_sizes = [bucket[0].shape[-1] for bucket in buckets]

    def resize(parts: Sequence[Any]) -> Sequence[Any]:
        if isinstance(parts[0], list):
            columns = [resize(column) for column in zip(*parts, strict=True)]
            return [[column[at] for column in columns] for at in range(len(sizes))]
        if [tuple(getattr(part, "shape", ())[-1:]) for part in parts] == [*zip(saved_sizes)]:
            return [part.clone() for part in torch.cat([*parts], -1).split(sizes, -1)]
        # A value without an entry per weight, such as a count of steps, is equal in all buckets.
        return [parts[0]] * len(sizes)

    return buckets if saved_sizes == sizes else resize(buckets)


def export_tree(tree: Tree) -> list[Any]:
    """Return the leaves of a component's state as tensors and Python numbers."""
    return [*map(_export_leaf, leaves(tree))]


def restore_tree(like: Tree, saved: list[Any]) -> Tree:
    """Return a result of `export_tree` with the structure, types and devices of `like`."""
    return tree_map(_restore_leaf, like, unflatten_like(like, saved))


def _export_leaf(leaf: Any) -> Any:
    if isinstance(leaf, ClientTable):
        return export_tree(leaf.take(np.arange(len(leaf))))
    if isinstance(leaf, np.ndarray):
        return torch.tensor(leaf)
    return leaf.item() if isinstance(leaf, np.generic) else leaf


def _restore_leaf(like: Any, saved: Any) -> Any:
    if isinstance(like, ClientTable):
        return like.put(np.arange(len(like)), restore_tree(like.fresh, saved))
    if isinstance(like, np.ndarray):
        return saved.cpu().numpy()
    return saved.to(like.device) if isinstance(like, Tensor) else saved
