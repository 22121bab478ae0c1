"""Walk through examples and batches of any structure."""

import hashlib
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from dataclasses import fields, is_dataclass
from functools import partial
from inspect import ismodule
from os.path import isabs
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

# Levels of containers and attributes that are searched.
_MAX_SEARCH_DEPTH = 8


def is_array(value: Any) -> bool:
    """Return whether a value is a tensor or a NumPy array."""
    return isinstance(value, Tensor | np.ndarray)


def is_flat_xy_pair(value: Any) -> bool:
    """Return whether a value is a two-element tuple or list (x, y) without further nesting.

    Neither element may be a mapping, or a list or tuple that contains tensors or NumPy arrays.
    """
    if not isinstance(value, tuple | list) or len(value) != 2:
        return False
    return not any(
        isinstance(part, Mapping) or (isinstance(part, tuple | list) and any(map(is_array, part)))
        for part in value
    )


def map_nested_values(
    function: Callable[[Any], Any], value: Any, is_leaf: Callable[[Any], bool] = lambda _: False
) -> Any:
    """Return a copy of nested dicts, lists and tuples with `function` applied to every leaf.

    Leaves need not be arrays. A list or tuple counts as a leaf if `is_leaf` is true for it, or if
    it has a `to` method, as a `PackedSequence` does.
    """
    if isinstance(value, dict | UserDict):
        mapped = copy(value)
        for key, part in value.items():
            mapped[key] = map_nested_values(function, part, is_leaf)
        return mapped
    if not isinstance(value, tuple | list) or hasattr(value, "to") or is_leaf(value):
        return function(value)
    parts = [map_nested_values(function, part, is_leaf) for part in value]
    return type(value)(*parts) if hasattr(value, "_fields") else type(value)(parts)


def map_dataclass_fields(function: Callable[[Any], Any], value: Any) -> Any:
    """Return a copy of a dataclass instance, with a function applied to each attribute."""
    mapped = copy(value)
    names = {field.name for field in fields(value) if hasattr(value, field.name)}
    for name in names.union(getattr(value, "__dict__", ())):
        # The dataclass may be frozen.
        object.__setattr__(mapped, name, function(getattr(value, name)))
    return mapped


def move_and_cast_batch(batch: Any, like: Tensor) -> Any:
    """Return a batch on the device of `like`, with its floating-point tensors in that dtype.

    The tensors in a dataclass keep their dtypes.
    """

    def place(value: Any) -> Any:
        if isinstance(value, Tensor) and value.is_floating_point():
            return value.to(like.device, like.dtype)
        return _move_to_device(value, like.device)

    return map_nested_values(place, batch)


def _move_to_device(value: Any, device: torch.device) -> Any:
    """Move an object with a `to` method, or the tensors in a dataclass, to `device`.

    Other values are returned unchanged, as is a plain dataclass if `device` is the CPU.
    """
    # Batches of other libraries, such as graphs, move themselves.
    if hasattr(value, "to"):
        return value.to(device)
    if device.type == "cpu" or not is_dataclass(value) or isinstance(value, type):
        return value
    return map_dataclass_fields(
        partial(map_nested_values, partial(_move_to_device, device=device)), value
    )


def iterate_leaf_values(value: Any, max_depth: int = _MAX_SEARCH_DEPTH) -> Iterator[Any]:
    """Yield the arrays, numbers and strings in a value's containers and attributes."""
    if isinstance(value, Tensor | int | float | str | bytes):
        yield value
    elif hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        yield from (
            iterate_leaf_values(array.tolist(), max_depth) if array.dtype.hasobject else [array]
        )
    elif max_depth and not (ismodule(value) or isinstance(value, type | Dataset)):
        members = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
        parts = (members[key] for key in sorted(members, key=str))
        for part in value if isinstance(value, tuple | list) else parts:
            yield from iterate_leaf_values(part, max_depth - 1)


def hash_nested_values(value: Any) -> str:
    """Return a SHA-256 hex digest of the arrays, numbers and strings nested in a value.

    Strings that are absolute paths are skipped, so that moving a dataset keeps its digest.
    """
    digest = hashlib.sha256()
    for one in iterate_leaf_values(value):
        if isinstance(one, Tensor):
            one = one.detach().cpu()
            if one.is_nested or one.layout != torch.strided:
                one = (one.coalesce() if one.is_sparse else one).values()
            flat = one.as_subclass(Tensor).reshape(-1).clone(memory_format=torch.contiguous_format)
            one = flat.view(torch.uint8).numpy()
        if isinstance(one, np.ndarray):
            digest.update(repr(one.shape).encode() + one.tobytes())
        elif not (isinstance(one, str) and isabs(one)):
            digest.update(repr(one).encode())
    return digest.hexdigest()
