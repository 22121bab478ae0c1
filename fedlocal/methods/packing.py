"""Separate nested values into a JSON structure and a flat tuple of tensors, and join them again.

Messages and states share this form, which can be copied, sent and stored without pickle. In the
structure, None, numbers and strings stand for themselves. Anything else is a pair [kind, content].
"""

import json
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedlocal.methods.errors import MethodError

# The containers that a state gets back as it stored them.
_EXACT = (dict, OrderedDict, list, tuple, torch.Size)
_ALLOWED = "only dicts, lists and tuples of tensors, numbers, strings and None are allowed"


class Packed(NamedTuple):
    """A nested value. structure: Its JSON, which refers to the tensors by position."""

    structure: str
    tensors: tuple[Tensor, ...]


@dataclass
class Packer:
    """Collects the tensors of one message or state, without copying them.

    Attributes:
        constants: Tensors that every participant has, by their names in the model. A dict entry
            with such a name and an equal value is stored as a reference.
        objects: Objects that are stored as references to their positions.
        device: If given, tensors on another device are unpacked to the CPU.
        advice: The remedy for a module or an optimizer that is not among `objects`.
    """

    constants: Mapping[str, Tensor]
    objects: Sequence[Any] = ()
    device: torch.device | None = None
    advice: str = "send its state_dict()"
    _tensors: list[Tensor] = field(default_factory=list)
    _positions: dict[Any, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._objects = {id(one): position for position, one in enumerate(self.objects)}

    def add(self, value: Any, path: str, is_exact: bool = False) -> Any:
        """Return the structure of a value.

        Args:
            value: The value.
            path: Its name in error messages.
            is_exact: Whether to refuse containers that would come back as another class.

        Raises:
            MethodError: A part of the value has an unsupported type.
        """
        try:
            return self._convert(value, path, is_exact)
        except RecursionError:
            raise MethodError(f"{path} contains itself, or is nested too deeply") from None

    def finish(self, structure: Any) -> Packed:
        """Return a structure from `add`, or a container of several, with its tensors."""
        return Packed(json.dumps(structure), tuple(self._tensors))

    def _convert(self, value: Any, path: str, is_exact: bool) -> Any:
        if isinstance(value, np.number | np.bool_):
            value = value.item()
        if value is None or isinstance(value, int | float | str):
            return value
        if id(value) in self._objects:
            return ["object", self._objects[id(value)]]
        if isinstance(value, Tensor) and value.layout == torch.strided and not value.is_nested:
            return [
                "cpu" if self.device not in (None, value.device) else "tensor",
                self._keep(value),
            ]
        if not isinstance(value, dict | list | tuple) or (is_exact and type(value) not in _EXACT):
            raise MethodError(f"{path} is {self._describe_unsupported(value)}")
        if isinstance(value, dict):
            return [
                "dict",
                [self._convert_entry(*entry, path, is_exact) for entry in value.items()],
            ]
        parts = [self._convert(part, f"{path}[{at}]", is_exact) for at, part in enumerate(value)]
        return ["list" if isinstance(value, list) else "tuple", parts]

    def _convert_entry(self, key: Any, value: Any, path: str, is_exact: bool) -> list[Any]:
        key = key.item() if isinstance(key, np.integer) else key
        if not isinstance(key, int | str):
            raise MethodError(
                f"{path} has a key of type {type(key).__name__}; keys must be strings or integers,"
                " for example int(label)"
            )
        is_constant = isinstance(key, str) and are_equal(value, self.constants.get(key))
        if is_constant and id(value) not in self._objects:
            return [key, ["constant", key]]
        return [key, self._convert(value, f"{path}[{key!r}]", is_exact)]

    def _keep(self, tensor: Tensor) -> int:
        """Return the position of a tensor; tied weights have the same one."""
        key = tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
        if key not in self._positions:
            self._positions[key] = len(self._tensors)
            self._tensors.append(tensor.detach())
        return self._positions[key]

    def _describe_unsupported(self, value: Any) -> str:
        if isinstance(value, Tensor):
            return "a sparse or nested tensor; convert it to dense tensors"
        advice = _ALLOWED
        if isinstance(value, np.ndarray):
            advice = "convert it with torch.from_numpy()"
        elif hasattr(value, "state_dict"):
            advice = self.advice
        elif isinstance(value, dict | list | tuple):
            advice = "use a plain dict, list or tuple"
        return f"of type {type(value).__name__}; {advice}"


def pack(value: Any, path: str, constants: Mapping[str, Tensor]) -> Packed:
    """Pack a message; the result shares the memory of its tensors. See `Packer.add`."""
    packer = Packer(constants)
    return packer.finish(packer.add(value, path))


def unpack(
    packed: Packed,
    constants: Mapping[str, Tensor],
    device: torch.device,
    objects: Sequence[Any] = (),
) -> Any:
    """Return the packed value, with a new copy of every tensor on a device."""
    leaves: dict[str, Callable[[Any], Any]] = {
        "tensor": lambda position: copy_tensor(packed.tensors[position], device),
        "cpu": lambda position: copy_tensor(packed.tensors[position], torch.device("cpu")),
        "constant": lambda name: copy_tensor(constants[name], device),
        "object": objects.__getitem__,
    }
    return rebuild(json.loads(packed.structure), leaves)


def rebuild(structure: Any, leaves: Mapping[str, Callable[[Any], Any]]) -> Any:
    """Return the value of a structure; `leaves` converts each kind of reference."""
    if not isinstance(structure, list):
        return structure
    kind, content = structure
    if kind == "dict":
        return {key: rebuild(part, leaves) for key, part in content}
    if kind in ("list", "tuple"):
        parts = [rebuild(part, leaves) for part in content]
        return parts if kind == "list" else tuple(parts)
    return leaves[kind](content)


def copy_tensor(tensor: Tensor, device: torch.device | None = None) -> Tensor:
    """Return a contiguous copy: products round by memory layout, and Flower sends no strides."""
    return tensor.to(device, copy=True, memory_format=torch.contiguous_format)


def are_equal(value: Any, tensor: Tensor | None) -> bool:
    """Return whether a value is a dense tensor with the device, dtype and numbers of another."""
    if tensor is None or not isinstance(value, Tensor) or value.layout != tensor.layout:
        return False
    return (value.device, value.dtype) == (tensor.device, tensor.dtype) and value.equal(tensor)
