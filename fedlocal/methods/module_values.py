"""Read the values of a module, and put the module back to such values.

Training code changes more than weights: it freezes parameters, registers hooks, replaces layers,
and points `.data` at other tensors. None of that may reach the next client, or depend on a resume.
"""

from collections.abc import Iterator
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.methods.errors import MethodError
from fedlocal.methods.packing import are_equal, pack
from fedlocal.utils.torch_private import remove_gradient_hooks

Values = dict[str, Any]
# The private attributes of every module: its parameters, buffers, layers and hooks.
_OF_TORCH = {key for key in vars(nn.Module()) if key.startswith("_")}


class ModuleValues:
    """Access to the values of a module whose layers are those that it has now."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._layers = {name: _Layer(layer) for name, layer in module.named_modules()}
        self._memory = {name: (tensor, tensor.data) for name, tensor in _list_tensors(module)}
        self._shapes = _collect_shapes(module)

    def read(self, path: str) -> Values:
        """Return the tensors, without copying them, and the attributes that have changed.

        Raises:
            MethodError: The module has other parameters than it had; `path` is its name.
        """
        self._check_shapes(_collect_shapes(self._module), path)
        attributes = {name: layer.find_changes() for name, layer in self._layers.items()}
        parameters = dict(self._module.named_parameters())
        return {
            "tensors": {name: tensor.detach() for name, tensor in _list_tensors(self._module)},
            "buffers": [name for name, _ in self._module.named_buffers()],
            "trained": {name: one.requires_grad for name, one in parameters.items()},
            "attributes": {name: changes for name, changes in attributes.items() if changes},
        }

    @torch.no_grad()
    def write(self, values: Values, path: str) -> None:
        """Give the module copies of these values, and undo all other changes to it.

        Raises:
            MethodError: The values belong to another architecture.
        """
        tensors, trained = values["tensors"], values["trained"]
        self._check_shapes({name: tensors[name].shape for name in trained}, path)
        for layer in self._layers.values():
            layer.restore()
        for name, value in tensors.items():
            if name in trained:
                self._write_parameter(name, value, trained[name])
            else:
                self._write_other(name, value, name in values["buffers"])
        for name, changes in values["attributes"].items():
            vars(self._module.get_submodule(name)).update(deepcopy(changes))

    def _write_parameter(self, name: str, value: Tensor, is_trained: bool) -> None:
        parameter, memory = self._memory[name]
        parameter.grad = None
        parameter.data = memory.copy_(value)
        if parameter.requires_grad_(is_trained).requires_grad:
            remove_gradient_hooks(parameter)

    def _write_other(self, name: str, value: Tensor, is_buffer: bool) -> None:
        tensor, memory = self._memory.get(name, (value, None))
        if memory is not None and (memory.shape, memory.dtype) == (value.shape, value.dtype):
            # A constant may be an expanded view, which cannot be written.
            tensor.data = memory if are_equal(value, memory) else memory.copy_(value)
            return
        owner, _, key = name.rpartition(".")
        layer = self._module.get_submodule(owner)
        if is_buffer and not hasattr(layer, key):
            layer.register_buffer(key, value.clone())
        else:
            setattr(layer, key, value.clone())

    def _check_shapes(self, shapes: dict[str, torch.Size], path: str) -> None:
        names = (*shapes, *self._shapes)
        if name := next((n for n in names if shapes.get(n) != self._shapes.get(n)), None):
            raise MethodError(
                f"the parameter {name} of {path} was added, removed or resized after setup; give"
                " the module its final layers in setup_server or setup_client"
            )


class _Layer:
    """The attributes of one layer, with the contents of its dicts, lists and sets."""

    def __init__(self, layer: nn.Module) -> None:
        self._layer, self._attributes = layer, dict(vars(layer))
        self._contents = {
            key: value.copy()
            for key, value in self._attributes.items()
            if isinstance(value, dict | list | set)
        }

    def restore(self) -> None:
        vars(self._layer).clear()
        vars(self._layer).update(self._attributes)
        for key, content in self._contents.items():
            if content or self._attributes[key]:
                container = self._attributes[key]
                container.clear()
                (container.extend if isinstance(container, list) else container.update)(content)

    def find_changes(self) -> dict[str, Any]:
        """Return the attributes that have changed and can be stored, except tensors."""
        return {
            key: value
            for key, value in vars(self._layer).items()
            if key not in _OF_TORCH and self._has_changed(key, value) and _can_store(value)
        }

    def _has_changed(self, key: str, value: Any) -> bool:
        if key not in self._attributes or value is not self._attributes[key]:
            return True
        return key in self._contents and _list_ids(value) != _list_ids(self._contents[key])


def _list_ids(container: Any) -> list[int]:
    return [*map(id, container.values() if isinstance(container, dict) else container)]


def _can_store(value: Any) -> bool:
    # A copy of a list of parameters, such as an LSTM has, would not be trained.
    parts = value.values() if isinstance(value, dict) else value
    if isinstance(value, dict | list | tuple) and any(isinstance(p, nn.Parameter) for p in parts):
        return False
    try:
        pack(value, "", {})
    except MethodError:
        return False
    return not isinstance(value, Tensor)


def _collect_shapes(module: nn.Module) -> dict[str, torch.Size]:
    return {name: parameter.shape for name, parameter in module.named_parameters()}


def _list_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield the parameters, the dense buffers, and the dense tensors in attributes."""
    yield from module.named_parameters()
    attributes = (
        (f"{name}.{key}".lstrip("."), value)
        for name, layer in module.named_modules()
        for key, value in vars(layer).items()
        if isinstance(value, Tensor)
    )
    for name, tensor in (*module.named_buffers(), *attributes):
        if tensor.layout == torch.strided:
            yield name, tensor
