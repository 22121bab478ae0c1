"""Copy tensors to a GPU without waiting for it, and back to the host with a single wait.

A plain `.to(device)` waits until the GPU has finished all queued work, so the host could not
prepare one client while another trains.
"""

from itertools import accumulate

import torch
from torch import Tensor

from fedlocal.vectors.trees import Tree, leaves, tree_map, unflatten_like

# Bytes to which each tensor in a buffer is aligned; kernels choose their algorithms by alignment.
_ALIGNMENT = 256


def has_streams(device: torch.device) -> bool:
    """Return whether a device has CUDA's streams, graphs and pinned memory."""
    return device.type != "cpu" and hasattr(torch.get_device_module(device), "CUDAGraph")


def copy_to_device(tree: Tree, device: torch.device) -> Tree:
    """Return a tree with its tensors on `device`, after one copy that the host does not await.

    On a GPU, the tensors that were on the host become views of one buffer. They are contiguous,
    except that an expanded axis stays expanded.
    """
    if not has_streams(device):
        return tree_map(lambda tensor: tensor.to(device), tree)
    sources = [_drop_expanded_axes(tensor) for tensor in leaves(tree) if tensor.is_cpu]
    sizes = (-(-source.nbytes // _ALIGNMENT) * _ALIGNMENT for source in sources)
    *offsets, total = accumulate(sizes, initial=0)

    def list_views(buffer: Tensor) -> list[Tensor]:
        return [
            buffer[offset : offset + source.nbytes].view(source.dtype).view(source.shape)
            for offset, source in zip(offsets, sources, strict=True)
        ]

    # Torch reuses pinned memory only after its copy has finished.
    pinned = torch.empty(total, dtype=torch.uint8, device="cpu", pin_memory=True)
    for view, source in zip(list_views(pinned), sources, strict=True):
        view.copy_(source)
    copies = iter(list_views(pinned.to(device, non_blocking=True)))
    return unflatten_like(
        tree, (next(copies).expand_as(one) if one.is_cpu else one for one in leaves(tree))
    )


def copy_to_host(tree: Tree) -> Tree:
    """Return a tree with its small tensors on the host, after one wait for their device."""
    sources = [tensor for tensor in leaves(tree) if not tensor.is_cpu]
    if not sources:
        return tree
    # A view as bytes needs a last axis of stride 1.
    parts = [source.detach().unsqueeze(-1).view(torch.uint8).flatten() for source in sources]
    copies = iter(torch.cat(parts).cpu().split([source.nbytes for source in sources]))

    def restore(one: Tensor) -> Tensor:
        return one if one.is_cpu else next(copies).clone().view(one.dtype).view(one.shape)

    return tree_map(restore, tree)


def _drop_expanded_axes(tensor: Tensor) -> Tensor:
    """Return the view of a tensor in which each axis of stride 0 has at most one entry."""
    return tensor[tuple(slice(None if stride else 1) for stride in tensor.stride())]
