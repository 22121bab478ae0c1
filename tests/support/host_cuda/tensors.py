"""Read and write the tensors in an operator's arguments and results."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

CPU = torch.device("cpu")


def map_tensors(function: Callable[[Tensor], Any], value: Any) -> Any:
    if isinstance(value, list | tuple):
        items = [map_tensors(function, item) for item in value]
        return items if isinstance(value, list) else tuple(items)
    if isinstance(value, dict):
        return {key: map_tensors(function, item) for key, item in value.items()}
    return function(value) if isinstance(value, Tensor) else value


def list_tensors(value: Any) -> list[Tensor]:
    tensors = []
    map_tensors(tensors.append, value)
    return tensors


def view_on_cpu(tensor: Tensor) -> Tensor:
    """Return a CPU tensor at the address of a CUDA tensor, which it does not keep alive."""
    if not tensor.is_cuda:
        return tensor
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype)
    shape = tensor.shape
    strides = tensor.stride()
    span = 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
    span_bytes = span * tensor.itemsize
    storage = torch._C._construct_storage_from_data_pointer(tensor.data_ptr(), CPU, span_bytes)
    return torch.empty(0, dtype=tensor.dtype).set_(storage, 0, shape, strides)


def copy_tensors(target: Any, source: Any) -> None:
    """Copy nested results; a source of None leaves its target unchanged."""
    if isinstance(target, list | tuple):
        for pair in zip(target, source, strict=True):
            copy_tensors(*pair)
    elif isinstance(target, Tensor) and source is not None:
        if target.data_ptr() != source.data_ptr():
            target.copy_(source)
