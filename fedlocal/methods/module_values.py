"""Read a module's tensors and attributes, and restore the module to them later.

Training code changes more than weights: it freezes parameters, registers hooks, replaces layers,
and points `.data` at other tensors. None of that may reach the next client, or depend on a resume.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.methods.errors import MethodError
from fedlocal.methods.module_structure import StructureSnapshot, summarize_module_structure
from fedlocal.methods.packing import are_equal, can_pack
from fedlocal.objective.network.quantized import find_8_bit_states, is_quantized
from fedlocal.objective.network.quantized_base import QuantizedBase

# A module's tensors, `requires_grad` flags and changed attributes; see `ModuleStateRestorer.read`.
Values = dict[str, Any]


class ModuleStateRestorer:
    """Reads a module's tensors and attributes, and later resets the module to such values.

    A reset also restores the layers and hooks that the module had when this object was created, so
    that one client's changes do not reach the next client.
    """

    def __init__(self, module: nn.Module, base: ModuleStateRestorer | None = None) -> None:
        """Record the module, and reuse the records of `base` for unchanged layers."""
        base_parts = () if base is None else base._snapshots.values()
        unchanged = {id(part.owner): part for part in base_parts if not part.has_changed()}
        named = (*module.named_modules(), *module.named_parameters())
        self._snapshots: dict[str, StructureSnapshot] = {
            name: unchanged.get(id(one)) or StructureSnapshot(one) for name, one in named
        }
        self._module = module
        self._outline = summarize_module_structure(module)
        self._memory = {
            name: (tensor, tensor.data) for name, tensor in _list_writable_tensors(module)
        }
        self._quantized_base = QuantizedBase(module)
        self._shapes = _collect_parameter_shapes(module)

    def read(self, path: str) -> Values:
        """Return the tensors, without copying them, and the attributes that have changed.

        Raises:
            MethodError: The module has other parameters than it had; `path` is its name.
            HookError: A quantized parameter has changed. These parameters are not returned.
        """
        self._check_shapes(_collect_parameter_shapes(self._module), path)
        self._quantized_base.check(path)
        attributes = {
            name: {
                k: v for k, v in part.find_changes().items() if _can_store_attribute(v, part.owner)
            }
            for name, part in self._snapshots.items()
        }
        parameters = dict(_list_unquantized_parameters(self._module))
        buffers = [name for name, _ in self._module.named_buffers()]
        new_buffers = {*buffers} - self._memory.keys()
        return {
            "tensors": {
                name: tensor.detach() for name, tensor in _list_writable_tensors(self._module)
            },
            "buffers": buffers,
            "not persistent": sorted(new_buffers - self._module.state_dict().keys())
            if new_buffers
            else [],
            "trained": {name: one.requires_grad for name, one in parameters.items()},
            "attributes": {name: changes for name, changes in attributes.items() if changes},
        }

    @torch.no_grad()
    def write(self, values: Values, path: str, copies_parameters: bool = True) -> None:
        """Copy values from `read` into the module, and undo all other changes to the module.

        Without `copies_parameters`, the caller must overwrite the values of all parameters.

        Raises:
            MethodError: The values belong to another architecture; `path` names the module.
        """
        tensors = values["tensors"]
        trained = values["trained"]
        self._check_shapes({name: tensors[name].shape for name in trained}, path)
        for part in self._snapshots.values():
            part.restore()
        self._quantized_base.restore()
        self._quantized_base.check(path)
        for name, is_trained in trained.items():
            parameter, memory = self._memory[name]
            parameter.grad = None
            parameter.data = memory.copy_(tensors[name]) if copies_parameters else memory
            parameter.requires_grad_(is_trained)
        for name, value in tensors.items():
            if name not in trained:
                self._write_non_parameter(name, value, values)
        self.write_attributes_and_gradients(values["attributes"], {})

    def write_attributes_and_gradients(
        self, attributes: dict[str, Any], gradients: dict[str, Tensor]
    ) -> None:
        """Set attributes by layer name, and gradients by parameter name."""
        for name, changes in attributes.items():
            vars(self._snapshots[name].owner).update(changes)
        for name, gradient in gradients.items():
            parameter, _ = self._memory[name]
            parameter.grad = gradient.to(parameter)

    def is_unchanged(self, values: Values) -> bool:
        """Return whether the module has its recorded structure and memory, and these values."""
        if any(part.has_changed() for part in self._snapshots.values()):
            return False
        return all(
            tensor.data_ptr() == memory.data_ptr()
            and tensor.requires_grad == values["trained"].get(name, tensor.requires_grad)
            and are_equal(tensor, values["tensors"][name])
            for name, (tensor, memory) in self._memory.items()
        )

    def find_unstored_change(self) -> str:
        """Describe a change that `read` leaves out and `write` undoes; "" if there is none."""
        for name, part in self._snapshots.items():
            for key, value in part.find_changes().items():
                # New attributes and containers of other types are mostly caches of `forward`.
                is_setting = part.attributes.get(key) is not None or key == "forward"
                # A state stores the contents of a container that setup has built.
                is_setting = is_setting and value is not part.attributes.get(key)
                # Lightning notes the device whenever it moves a module.
                is_setting = is_setting and not isinstance(value, torch.device)
                if is_setting and not (
                    isinstance(value, Tensor | list) or _is_serializable_data(value)
                ):
                    return "the attribute " + f"{name}.{key}".lstrip(".")
        current = summarize_module_structure(self._module)
        recorded = self._outline
        return next(
            (key for key in (*current, *recorded) if current.get(key) != recorded.get(key)), ""
        )

    def _write_non_parameter(self, name: str, value: Tensor, values: Values) -> None:
        """Write a buffer or tensor attribute, in place if its shape and dtype are unchanged."""
        tensor, memory = self._memory.get(name, (value, None))
        if memory is not None and (memory.shape, memory.dtype) == (value.shape, value.dtype):
            # A constant may be read-only or an expanded view. On a GPU, comparing synchronizes.
            may_be_fixed = memory.is_cpu or memory.is_inference() or not memory.is_contiguous()
            is_equal = may_be_fixed and are_equal(value, memory)
            tensor.data = memory if is_equal else memory.copy_(value)
            return
        owner, _, key = name.rpartition(".")
        layer = self._module.get_submodule(owner)
        if name in values["buffers"] and not hasattr(layer, key):
            is_persistent = name not in values["not persistent"]
            layer.register_buffer(key, value.clone(), is_persistent)
        else:
            setattr(layer, key, value.clone())

    def _check_shapes(self, shapes: dict[str, torch.Size], path: str) -> None:
        """Raise MethodError if the parameter names or shapes differ from the recorded ones."""
        names = (*shapes, *self._shapes)
        if name := next((n for n in names if shapes.get(n) != self._shapes.get(n)), None):
            raise MethodError(
                f"the parameter {name} of {path} was added, removed or resized after setup; give"
                " the module its final layers in setup_server or setup_client"
            )


def list_layers_kept_in_eval_mode(module: nn.Module | None) -> list[nn.Module]:
    """Return the layers that are in eval mode although the whole module is in train mode."""
    layers = module.modules() if module is not None and module.training else ()
    return [layer for layer in layers if not layer.training]


def enter_train_mode(module: nn.Module, eval_layers: list[nn.Module]) -> None:
    """Put a module in train mode, except these layers."""
    module.train()
    for layer in eval_layers:
        layer.training = False


def _can_store_attribute(value: Any, owner: Any) -> bool:
    """Return whether `value` is saved as a plain attribute of `owner`, a layer or parameter.

    It must be serializable data. A layer's tensor attributes do not count, because they are saved
    with its parameters and buffers.
    """
    # `list_tensors` yields the tensors of layers.
    return _is_serializable_data(value) and (
        isinstance(owner, Tensor) or not isinstance(value, Tensor)
    )


def _is_serializable_data(value: Any) -> bool:
    """Return whether a value is serializable data that does not directly contain a parameter."""
    if isinstance(value, np.ndarray):
        return value.dtype.kind in "biufc"
    parts = value.values() if isinstance(value, dict) else value
    # A copy of a list of parameters, such as an LSTM has, would not be trained.
    if isinstance(value, dict | list | tuple) and any(isinstance(p, nn.Parameter) for p in parts):
        return False
    return can_pack([*value] if isinstance(value, set) else value)


def _collect_parameter_shapes(module: nn.Module) -> dict[str, torch.Size]:
    """Return the shape of each unquantized parameter by name."""
    return {name: parameter.shape for name, parameter in _list_unquantized_parameters(module)}


def _list_unquantized_parameters(module: nn.Module) -> Iterator[tuple[str, nn.Parameter]]:
    return ((name, one) for name, one in module.named_parameters() if not is_quantized(one))


def list_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield (name, tensor) for all parameters, dense buffers and dense tensor attributes."""
    yield from _list_writable_tensors(module)
    yield from ((name, one) for name, one in module.named_parameters() if is_quantized(one))
    for path, state in find_8_bit_states(module).items():
        if state.CB is not None:
            yield f"{path}.CB", state.CB


def _list_writable_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield (name, tensor) for unquantized parameters, and dense buffers and tensor attributes."""
    yield from _list_unquantized_parameters(module)
    attributes = (
        (f"{name}.{key}".lstrip("."), value)
        for name, layer in module.named_modules()
        for key, value in vars(layer).items()
        if isinstance(value, Tensor)
    )
    for name, tensor in (*module.named_buffers(), *attributes):
        if tensor.layout == torch.strided:
            yield name, tensor
