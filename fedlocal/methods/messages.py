"""Count the bytes of a `fedlocal.Method`'s messages, check their numbers, and keep copies."""

import json
from cmath import isfinite
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.methods.packing import Packed, are_equal, copy_tensor
from fedlocal.rounds.messages.packing import OVERHEAD


def find_constants(model: nn.Module) -> dict[str, Tensor]:
    """Return the frozen parameters and the buffers, except running statistics, by name.

    Every participant has them, so they cost no bytes while they keep their initial values.
    """
    layers = (layer for layer in model.modules() if getattr(layer, "track_running_stats", False))
    running = {id(buffer) for layer in layers for buffer in layer.buffers()}
    return {
        name: tensor.detach()
        for name, tensor in model.state_dict(keep_vars=True).items()
        if isinstance(tensor, Tensor) and not tensor.requires_grad and id(tensor) not in running
    }


def count_bytes(message: Packed, dtype: torch.dtype) -> int:
    """Return the length of a message by the conventions of `rounds/messages/packing.py`.

    Keys and shapes are free, and a single number costs as much as a parameter of this dtype. None
    is not sent at all.
    """
    if (structure := json.loads(message.structure)) is None:
        return 0
    plain = (
        len(leaf.encode(errors="replace")) if isinstance(leaf, str) else dtype.itemsize
        for leaf in _list_plain_values(structure)
    )
    return OVERHEAD + sum(plain) + sum(_count_tensor_bytes(one, dtype) for one in message.tensors)


def is_finite(message: Packed) -> bool:
    """Return whether a message has neither NaN nor an infinite number."""
    values = _list_plain_values(json.loads(message.structure))
    numbers = (value for value in values if isinstance(value, float))
    return all(map(isfinite, numbers)) and all(map(has_finite_values, message.tensors))


def has_finite_values(tensor: Tensor) -> bool:
    """Return whether all numbers of a tensor are finite."""
    if not (tensor.is_floating_point() or tensor.is_complex()):
        return True
    tensor = tensor.float() if tensor.itemsize == 1 else tensor
    # A finite sum proves it in one pass, but a sum may overflow.
    return isfinite(tensor.sum().item()) or bool(tensor.isfinite().all())


class Outbox:
    """Copies the broadcasts of a round, and stores a tensor once if several of them have it."""

    def __init__(self) -> None:
        self._latest: dict[tuple[int, torch.Size], Tensor] = {}

    def keep(self, message: Packed) -> Packed:
        """Return a message that later changes of the server do not affect."""
        return message._replace(tensors=tuple(map(self._keep_tensor, enumerate(message.tensors))))

    def _keep_tensor(self, entry: tuple[int, Tensor]) -> Tensor:
        position, tensor = entry
        key = position, tensor.shape
        if not _is_repeated(tensor, self._latest.get(key)):
            self._latest[key] = copy_tensor(tensor)
        return self._latest[key]


def _is_repeated(tensor: Tensor, kept: Tensor | None) -> bool:
    if kept is not None and all(
        one.is_cpu and one.dtype == torch.float32 for one in (tensor, kept)
    ):
        # Unlike `torch.equal`, NumPy compares with vector instructions.
        return bool((tensor.numpy(force=True) == kept.numpy(force=True)).all())
    return are_equal(tensor, kept)


def _count_tensor_bytes(tensor: Tensor, dtype: torch.dtype) -> int:
    if tensor.dim() == 0:
        return dtype.itemsize
    return -(-tensor.numel() // 8) if tensor.dtype == torch.bool else tensor.nbytes


def _list_plain_values(structure: Any) -> Iterator[int | float | str]:
    """Yield the numbers and strings of a structure, without its keys."""
    if not isinstance(structure, list):
        yield from () if structure is None else (structure,)
    elif structure[0] in ("dict", "list", "tuple"):
        for part in structure[1]:
            yield from _list_plain_values(part[1] if structure[0] == "dict" else part)
