"""Store the `state` and the model of a client or the server after a round, and load them again.

Every round starts from the stored copy. An uninterrupted run therefore takes the same path as a
resumed one, and no state shares memory with a model that another client trains.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.methods.errors import MethodError
from fedlocal.methods.module_values import ModuleValues
from fedlocal.methods.packing import Packed, Packer, copy_tensor, unpack


class StateStore:
    """The objects that a setup hook has created, into which stored values are loaded."""

    def __init__(
        self,
        role: str,
        state: dict[Any, Any],
        model: nn.Module | None,
        constants: Mapping[str, Tensor],
        device: torch.device,
    ) -> None:
        """Record the objects.

        Args:
            role: "client" or "server".
            state: The state after the setup hook.
            model: The model, if it lasts between rounds.
            constants: See `Packer`.
            device: The run's device.
        """
        self._role, self._constants, self._device = role, constants, device
        found = [] if model is None else [(f"{role}.model", model)]
        found += _find_objects(state, f"{role}.state")
        self._paths, self._objects = [path for path, _ in found], [one for _, one in found]
        modules = (one for one in self._objects if isinstance(one, nn.Module))
        self._modules = {id(module): ModuleValues(module) for module in modules}

    def save(self, state: dict[Any, Any]) -> Packed:
        """Return a copy of a state, of the values of its objects, and of the model.

        Raises:
            MethodError: An entry cannot be stored; the message names its key.
        """
        advice = f"create it in setup_{self._role} and change it in place, or keep its state_dict()"
        packer = Packer(self._constants, self._objects, self._device, advice)
        parts = [packer.add(state, f"{self._role}.state", is_exact=True)]
        for path, one in zip(self._paths, self._objects, strict=True):
            parts.append(packer.add(self._read(one, path), f"{path}.state_dict()"))
        packed = packer.finish(["list", parts])
        return packed._replace(tensors=tuple(map(copy_tensor, packed.tensors)))

    def load(self, stored: Packed) -> dict[Any, Any]:
        """Load what `save` returned into the objects and the model; return a new state."""
        try:
            state, *contents = unpack(stored, self._constants, self._device, self._objects)
            parts = [*zip(self._paths, self._objects, contents, strict=True)]
        except (IndexError, ValueError):
            raise MethodError(
                f"setup_{self._role} creates other modules or optimizers than the stored run has;"
                " restore the method, or run in another folder"
            ) from None
        for path, one, content in parts:
            self._write(one, content, path)
        return state

    def _read(self, one: Any, path: str) -> Any:
        if isinstance(one, nn.Module):
            return self._modules[id(one)].read(path)
        return one.detach() if isinstance(one, Tensor) else one.state_dict()

    def _write(self, one: Any, content: Any, path: str) -> None:
        if isinstance(one, nn.Module):
            self._modules[id(one)].write(content, path)
        elif isinstance(one, Tensor):
            one.grad, one.data = None, content
        else:
            one.load_state_dict(content)


def _find_objects(state: dict[Any, Any], path: str) -> list[tuple[str, Any]]:
    """Return the modules, optimizers, schedulers and trained tensors of a state, each once."""
    leaves = {id(leaf): (place, leaf) for place, leaf in _list_leaves(state, path, set())}
    optimized = {
        id(tensor)
        for _, leaf in leaves.values()
        if isinstance(leaf, torch.optim.Optimizer)
        for group in leaf.param_groups
        for tensor in group["params"]
    }

    def is_object(leaf: Any) -> bool:
        if isinstance(leaf, Tensor):
            return id(leaf) in optimized or (leaf.requires_grad and leaf.is_leaf)
        return hasattr(leaf, "state_dict") and hasattr(leaf, "load_state_dict")

    return [(place, leaf) for place, leaf in leaves.values() if is_object(leaf)]


def _list_leaves(value: Any, path: str, seen: set[int]) -> Iterator[tuple[str, Any]]:
    if not isinstance(value, dict | list | tuple):
        yield path, value
    elif id(value) not in seen:
        seen.add(id(value))
        for key, part in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _list_leaves(part, f"{path}[{key!r}]", seen)
