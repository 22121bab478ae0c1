"""Divide a rank's trained parameters into flat vectors, and copy between the two forms."""

from collections.abc import Mapping
from dataclasses import dataclass
from types import EllipsisType

import torch
from torch import Tensor

from fedlocal.user_loop.model import UserModel, get_local_tensor
from fedlocal.vectors.trees import ParamSpec, list_embedding_names

# A round's temporary vectors are several times as large as its bucket, and each bucket costs
# round trips. On a GPU, the Python time of a bucket counts more than its memory.
MIN_BUCKET_SIZE = 1 << 20
GPU_BUCKET_FACTOR = 16
BUCKETS_OF_LARGE_MODEL = 24

Rows = slice | EllipsisType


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
    least = MIN_BUCKET_SIZE * (1 if model.device.type == "cpu" else GPU_BUCKET_FACTOR)
    limit = max(least, total // BUCKETS_OF_LARGE_MODEL) if can_split else total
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
    zero = torch.zeros(
        (), dtype=torch.float64 if has_double else torch.float32, device=model.device
    )
    embeddings = list_embedding_names(model.module)
    return [_build_slices(tensors, bucket, embeddings, zero) for bucket in buckets]


def _split_rows(tensor: Tensor, limit: int) -> list[Rows]:
    """Return indices of about `limit` numbers each, of which no two fit into one bucket."""
    if tensor.numel() <= limit:
        return [...]
    count = max(1, limit * len(tensor) // tensor.numel())
    return [slice(first, first + count) for first in range(0, len(tensor), count)]


def _build_slices(
    tensors: Mapping[str, Tensor], bucket: dict[str, Rows], embeddings: list[str], zero: Tensor
) -> Slices:
    shapes = tuple(tuple(tensors[name][rows].shape) for name, rows in bucket.items())
    spec = ParamSpec(tuple(bucket), shapes, embeddings=tuple(n for n in embeddings if n in bucket))
    return Slices(spec, tuple(bucket.values()), zero.expand(spec.size))
