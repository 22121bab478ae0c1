"""The user's model on one rank, inside DDP, FSDP2 or the compiler, and its slices by bucket."""

import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from types import EllipsisType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from fedlocal.objective.network.frozen import sum_as_integers
from fedlocal.objective.network.model import ORIGINAL_MODULE_ATTRIBUTE
from fedlocal.utils.torch_private import has_communication_hook, replace_ddp_process_group
from fedlocal.vectors.trees import ParamSpec, list_embedding_names

# A round's temporary vectors are several times as large as its bucket, and each bucket costs
# round trips. On a GPU, the Python time of a bucket counts more than its memory.
MIN_BUCKET_SIZE = 1 << 20
_GPU_BUCKET_FACTOR = 16
_BUCKETS_OF_LARGE_MODEL = 24

Rows = slice | EllipsisType


class UserModel:
    """Access to the tensors of a user's model, and to the ranks over which DDP averages.

    Attributes:
        module: The model without its outer wrappers.
        trained: The parameters that require a gradient, by name.
        buffer_names: Names of the persistent buffers.
        is_sharded: Whether FSDP2 has divided the parameters between the ranks of a worker.
        device: The device of the trained parameters.
    """

    def __init__(self, model: nn.Module, worker_ranks: list[int]) -> None:
        """Read the model; raise ValueError if these ranks cannot train it as one worker."""
        if not isinstance(model, nn.Module):
            raise ValueError(
                f"model must be a torch.nn.Module, got {type(model).__name__}; put several models"
                " into a torch.nn.ModuleList"
            )
        self.module = _unwrap_module(model)
        self._sharded_layers: list[Any] = [
            layer for layer in self.module.modules() if hasattr(layer, "reshard")
        ]
        self.reshard()
        self.trained: dict[str, Tensor] = {
            name: p for name, p in self.module.named_parameters() if p.requires_grad
        }
        self.device = _find_common_device(self.trained.values())
        self.is_sharded = any(map(is_sharded, self.trained.values()))
        # By identity, because wrappers such as activation checkpointing rename the saved tensors.
        saved = {*map(id, self.module.state_dict(keep_vars=True).values())}
        self.buffer_names = [
            name
            for name, buffer in self.module.named_buffers()
            if id(buffer) in saved and buffer.layout is torch.strided
        ]
        wrappers = [one for one in model.modules() if isinstance(one, DistributedDataParallel)]
        # The wrappers that average over other ranks than the worker's, with their process groups.
        self._wide_wrappers = [
            (wrapper, wrapper.process_group)
            for wrapper in wrappers
            if dist.get_process_group_ranks(wrapper.process_group) != worker_ranks
        ]
        if len(worker_ranks) > 1 and not (wrappers or self.is_sharded):
            raise ValueError(
                f"ranks_per_worker={len(worker_ranks)} needs DDP or FSDP2, which average the"
                " gradients within a worker; pass the wrapped model"
            )
        self._check_communication(model, worker_ranks)

    def restrict_ddp(self, worker_group: Any) -> None:
        """Let DDP communicate only within the worker.

        A script may overwrite the flag behind `no_sync`, and a communication hook would leave the
        exchanges of buffers and of unused parameters on the slow link.
        """
        for wrapper, _ in self._wide_wrappers:
            replace_ddp_process_group(wrapper, worker_group)

    def restore_ddp(self) -> None:
        """Let DDP communicate between the ranks that it was built for."""
        for wrapper, group in self._wide_wrappers:
            replace_ddp_process_group(wrapper, group)

    def reshard(self) -> None:
        """Drop the gathered weights that FSDP2 keeps after a forward pass without a backward."""
        for layer in self._sharded_layers:
            layer.reshard()

    def collect_buffers(self) -> dict[str, Tensor]:
        """Return the persistent buffers, which a layer may replace in any step."""
        return {name: self.module.get_buffer(name) for name in self.buffer_names}

    def collect_tensors(self) -> dict[str, Tensor]:
        """Return all parameters and persistent buffers by name."""
        self.reshard()
        return dict(self.module.named_parameters()) | self.collect_buffers()

    def copy_changing_tensors(self) -> dict[str, Tensor]:
        """Return copies of this rank's values of the trained parameters and the buffers."""
        tensors = self.trained | self.collect_buffers()
        return {name: get_local_tensor(tensor).clone() for name, tensor in tensors.items()}

    def load_tensors(self, values: Mapping[str, Tensor]) -> None:
        """Copy this rank's values into the parameters and buffers with these names."""
        tensors = self.collect_tensors()
        for name, value in values.items():
            get_local_tensor(tensors[name]).copy_(value)

    def _check_communication(self, model: nn.Module, worker_ranks: list[int]) -> None:
        """Raise ValueError if the model would communicate between workers in every step."""
        for layer in model.modules():
            if isinstance(layer, nn.SyncBatchNorm):
                raise ValueError(
                    "SyncBatchNorm communicates in every step; use BatchNorm, whose statistics are"
                    " averaged in every round"
                )
            # By name, because importing the class takes a second.
            if type(layer).__name__ == "FullyShardedDataParallel":
                raise ValueError("FSDP1 is not supported; shard the model with fully_shard")
        if any(has_communication_hook(wrapper) for wrapper, _ in self._wide_wrappers):
            raise ValueError(
                "this DDP model has a communication hook, which would run between workers; remove"
                " it, or give DDP and the hook a process group of the worker's ranks"
            )
        shards: list[Any] = [*filter(is_sharded, self.trained.values())]
        for mesh in {shard.device_mesh for shard in shards}:
            if mesh.mesh.tolist() != worker_ranks:
                raise ValueError(
                    f"the model is sharded over the ranks {mesh.mesh.tolist()}, but this worker has"
                    f" the ranks {worker_ranks}; give fully_shard a one-dimensional mesh of"
                    " ranks_per_worker consecutive ranks"
                )


def is_sharded(tensor: Tensor) -> bool:
    """Return whether this is a `DTensor`, without the slow import of that class."""
    return hasattr(tensor, "device_mesh")


def get_local_tensor(tensor: Any) -> Tensor:
    """Return a view of the values that this rank holds, outside of autograd."""
    return tensor.detach().to_local() if is_sharded(tensor) else tensor.detach()


def compute_checksum(tensors: Iterable[Tensor]) -> Tensor:
    """Return a quick checksum of this rank's values on their device; it ignores their order."""
    sums = [sum_as_integers(get_local_tensor(one)) for one in tensors]
    return torch.stack(sums).sum() if sums else torch.zeros((), dtype=torch.int64, device="cpu")


def compute_ordered_checksum(tensor: Tensor) -> int:
    """Return a checksum of this rank's values that also tells permutations and masks apart."""
    values = get_local_tensor(tensor).cpu().contiguous().view(-1)
    return zlib.crc32(values.view(torch.uint8).numpy().data) if len(values) else 0


def _unwrap_module(model: nn.Module) -> nn.Module:
    if isinstance(model, DistributedDataParallel):
        return _unwrap_module(model.module)
    original = dict(model.named_children()).get(ORIGINAL_MODULE_ATTRIBUTE)
    return model if original is None else _unwrap_module(original)


def _find_common_device(parameters: Iterable[Tensor]) -> torch.device:
    """Return the device of all trained parameters; raise ValueError if they cannot be a vector."""
    parameters = [*parameters]
    if not parameters:
        raise ValueError("no parameter of the model requires a gradient; nothing can be trained")
    if any(map(nn.parameter.is_lazy, parameters)):
        raise ValueError("the model has lazy parameters; call it once on a batch first")
    if any(p.is_complex() for p in parameters):
        raise ValueError("the model has complex parameters; store them with torch.view_as_real")
    devices = {p.device for p in parameters}
    if len(devices) > 1:
        raise ValueError(
            f"the trained parameters are on {' and '.join(sorted(map(str, devices)))}; move them"
            " to one device"
        )
    return devices.pop()


@dataclass(frozen=True)
class Slices:
    """The parts of the trained parameters that form one flat vector [P].

    `read` and `write` take tensors that have the names and shapes of the parameters, such as their
    gradients.

    Attributes:
        spec: The name of each part's parameter, and the shape of the part.
        rows: The index of each part within the rank's values of that parameter.
        like: A vector [P] without memory, with the device and the dtype of the computation.
    """

    spec: ParamSpec
    rows: tuple[Rows, ...]
    like: Tensor

    def read(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Return the parts as a new vector, with zeros for the tensors that are missing."""
        vector = self.like.new_empty(len(self.like))
        for (name, part), rows in zip(self.spec.named(vector).items(), self.rows, strict=True):
            if name in tensors:
                part.copy_(get_local_tensor(tensors[name])[rows])
            else:
                part.zero_()
        return vector

    def write(self, tensors: Mapping[str, Tensor], vector: Tensor) -> None:
        """Copy the vector into those of the tensors that are given."""
        for (name, part), rows in zip(self.spec.named(vector).items(), self.rows, strict=True):
            if name in tensors:
                get_local_tensor(tensors[name])[rows].copy_(part)

    def read_trained(self, parameters: Mapping[str, Tensor], start: Tensor) -> Tensor:
        """Return `start` plus the change of the parameters since it was written to them.

        Parameters in bfloat16 hold a rounded start, and that rounding is no part of an update.
        """
        vector = self.read(parameters)
        narrow = [name for name in self.spec.names if parameters[name].dtype != vector.dtype]
        if narrow:
            parts = self.spec.named(vector)
            starts = self.spec.named(start)
            for name in narrow:
                parts[name] += starts[name] - starts[name].to(parameters[name].dtype)
        return vector


def slice_parameters(model: UserModel, can_split: bool) -> list[Slices]:
    """Return the slices of each bucket; there is one bucket unless `can_split`."""
    tensors = {name: get_local_tensor(p) for name, p in model.trained.items()}
    total = sum(tensor.numel() for tensor in tensors.values())
    least = MIN_BUCKET_SIZE * (1 if model.device.type == "cpu" else _GPU_BUCKET_FACTOR)
    limit = max(least, total // _BUCKETS_OF_LARGE_MODEL) if can_split else total
    buckets: list[dict[str, Rows]] = [{}]
    size = 0
    for name, tensor in tensors.items():
        for rows in _split_rows(tensor, limit):
            count = tensor[rows].numel()
            if size and count and size + count > limit:
                buckets.append({})
                size = 0
            buckets[-1][name] = rows
            size += count
    has_double = any(tensor.dtype == torch.float64 for tensor in tensors.values())
    dtype = torch.float64 if has_double else torch.float32
    zero = torch.zeros((), dtype=dtype, device=model.device)
    embeddings = list_embedding_names(model.module)
    slices = []
    for bucket in buckets:
        shapes = tuple(tuple(tensors[name][rows].shape) for name, rows in bucket.items())
        own_embeddings = tuple(name for name in embeddings if name in bucket)
        spec = ParamSpec(tuple(bucket), shapes, embeddings=own_embeddings)
        slices.append(Slices(spec, tuple(bucket.values()), zero.expand(spec.size)))
    return slices


def _split_rows(tensor: Tensor, limit: int) -> list[Rows]:
    """Return indices of about `limit` numbers each, of which no two fit into one bucket."""
    if tensor.numel() <= limit:
        return [...]
    count = max(1, limit * len(tensor) // tensor.numel())
    return [slice(first, first + count) for first in range(0, len(tensor), count)]


def copy_to_cpu(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return the tensors on the CPU, after one wait for each CUDA device."""
    tensors = [*tensors]
    copies = [tensor.to("cpu", non_blocking=tensor.is_cuda) for tensor in tensors]
    for device in {tensor.device for tensor in tensors if tensor.is_cuda}:
        torch.cuda.current_stream(device).synchronize()
    return copies
