"""Copy between the CPU and a GPU without waiting for the GPU's queue each time."""

from collections.abc import Iterable

import torch
from torch import Tensor


def copy_to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a small tensor on the device; with CUDA, the copy is only queued."""
    if device.type != "cuda" or not tensor.is_cpu:
        return tensor.to(device)
    return tensor.contiguous().pin_memory().to(device, non_blocking=True)


def copy_to_cpu(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return the tensors on the CPU, after one wait for each CUDA device."""
    tensors = [*tensors]
    copies = [tensor.to("cpu", non_blocking=tensor.is_cuda) for tensor in tensors]
    for device in {tensor.device for tensor in tensors if tensor.is_cuda}:
        torch.cuda.current_stream(device).synchronize()
    return copies
