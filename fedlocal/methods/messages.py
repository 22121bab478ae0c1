"""Count the bytes of a `fedlocal.Method`'s messages, check that they are finite, and copy them."""

import json
from collections.abc import Iterator
from math import isfinite
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.methods.flags import (
    Flag,
    compute_finite_flag,
    convert_to_python_bools,
    is_identical_tensor,
)
from fedlocal.methods.packing import Constants, Packed, copy_tensor
from fedlocal.objective.network.quantized import is_quantized
from fedlocal.rounds.messages.packing import OVERHEAD


def find_constant_tensors(model: nn.Module) -> Constants:
    """Return the frozen parameters and the buffers, except running statistics, by name.

    Every participant has them, so they cost no bytes while they keep their initial values.
    """
    layers = (layer for layer in model.modules() if getattr(layer, "track_running_stats", False))
    statistics_ids = {id(buffer) for layer in layers for buffer in layer.buffers()}
    entries = model.state_dict(keep_vars=True)
    constants = Constants(
        (name, tensor.detach())
        for name, tensor in entries.items()
        if isinstance(tensor, Tensor)
        and not tensor.requires_grad
        and id(tensor) not in statistics_ids
    )
    constants.shared = frozenset(name for name in constants if is_quantized(entries[name]))
    return constants


def count_message_bytes(message: Packed, dtype: torch.dtype) -> int:
    """Return the number of bytes that a message counts as in the run's communication cost.

    As for built-in strategies, this is a fixed header plus the tensors, strings and numbers. Dict
    keys and shapes are free, and a scalar costs one value of `dtype`. The message None costs 0.
    """
    if (structure := json.loads(message.structure)) is None:
        return 0
    leaf_sizes = (
        len(leaf.encode(errors="replace")) if isinstance(leaf, str) else dtype.itemsize
        for leaf in _list_plain_values(structure)
    )
    return (
        OVERHEAD + sum(leaf_sizes) + sum(_count_tensor_bytes(one, dtype) for one in message.tensors)
    )


def is_finite(message: Packed) -> bool:
    """Return whether a message has neither NaN nor an infinite number."""
    values = _list_plain_values(json.loads(message.structure))
    numbers = (value for value in values if isinstance(value, float))
    return all(map(isfinite, numbers)) and all(
        convert_to_python_bools(map(compute_finite_flag, message.tensors))
    )


class Outbox:
    """Copies the server's messages to the clients in a round, sharing the copies of equal tensors.

    A model that is broadcast to many clients is thus held in memory only once.
    """

    def __init__(self) -> None:
        self._latest_copies: dict[tuple[int, torch.Size], Tensor] = {}

    def copy_message(self, message: Packed) -> Packed:
        """Return a copy of a message; tensors equal to the previous message's reuse its copies."""
        tensors = {(position, one.shape): one for position, one in enumerate(message.tensors)}
        repeated = convert_to_python_bools(
            _equals_previous_tensor(t, self._latest_copies.get(key)) for key, t in tensors.items()
        )
        for (key, tensor), is_repeated in zip(tensors.items(), repeated, strict=True):
            if not is_repeated:
                self._latest_copies[key] = copy_tensor(tensor)
        return message._replace(tensors=tuple(self._latest_copies[key] for key in tensors))


def _equals_previous_tensor(tensor: Tensor, previous: Tensor | None) -> Flag:
    """Return whether a tensor equals `previous`, its counterpart in an earlier message."""
    if previous is not None and _is_cpu_float32(tensor) and _is_cpu_float32(previous):
        # Unlike `torch.equal`, NumPy compares with vector instructions.
        return bool((tensor.numpy(force=True) == previous.numpy(force=True)).all())
    return is_identical_tensor(tensor, previous)


def _is_cpu_float32(tensor: Tensor) -> bool:
    return tensor.is_cpu and tensor.dtype == torch.float32


def _count_tensor_bytes(tensor: Tensor, dtype: torch.dtype) -> int:
    """Return a tensor's transmitted size; a scalar counts as one `dtype` value, a bool as a bit."""
    if tensor.dim() == 0:
        return dtype.itemsize
    return -(-tensor.numel() // 8) if tensor.dtype == torch.bool else tensor.nbytes


def _list_plain_values(structure: Any) -> Iterator[int | float | str]:
    """Yield the numbers and strings in a packed message's JSON structure, except dict keys."""
    if not isinstance(structure, list):
        if structure is not None:
            yield structure
    elif structure[0] in ("dict", "list", "tuple"):
        for part in structure[1]:
            yield from _list_plain_values(part[1] if structure[0] == "dict" else part)
