"""Record a module's structure, tensors and attributes, and restore the module to them later.

Training code changes more than weights: it freezes parameters, registers hooks, replaces layers,
and points `.data` at other tensors. None of that may reach the next client, or depend on a resume.
"""

import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.methods.packing import (
    MUTABLE_TYPES,
    PRIMITIVE_TYPES,
    are_equal,
    can_pack,
    is_dense,
    list_items,
    overwrite_tensor,
    replace_container_items,
)
from fedlocal.objective.network.frozen import QuantizedBase, find_8_bit_states, is_quantized
from fedlocal.utils.checks import MethodError
from fedlocal.utils.torch_private import get_gradient_hooks, get_parameter_and_buffer_dicts

# A module's tensors, `requires_grad` flags and changed attributes; see `ModuleStateRestorer.read`.
Values = dict[str, Any]

# The private attributes of every module: its parameters, buffers, layers and hooks.
_TORCH_INTERNAL_ATTRIBUTES = {key for key in vars(nn.Module()) if key.startswith("_")}
# Names of the methods and hook tables that run when a module is saved, loaded or put in train mode.
_STATE_MEMBER_PATTERN = re.compile("state_dict|extra_state|^train$")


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
        self._snapshots: dict[str, _StructureSnapshot] = {
            name: unchanged.get(id(one)) or _StructureSnapshot(one) for name, one in named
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
        attributes = {name: part.find_storable_changes() for name, part in self._snapshots.items()}
        parameters = dict(_list_unquantized_parameters(self._module))
        buffers = [name for name, _ in self._module.named_buffers()]
        new_buffers = {*buffers} - self._memory.keys()
        not_persistent = new_buffers - self._module.state_dict().keys() if new_buffers else ()
        return {
            "tensors": {name: one.detach() for name, one in _list_writable_tensors(self._module)},
            "buffers": buffers,
            "not persistent": sorted(not_persistent),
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
            tensor.data = overwrite_tensor(memory, value)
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


class WorkingModel:
    """The module that clients train in turn, with a snapshot to reset it to before each client.

    Attributes:
        module: The module.
        module_values: Reads and restores the module's values.
        added_attributes: For each tensor or attribute that `setup_client` added to the module, by
            name, the dict that holds it and its key there. The values are saved with the client's
            state.
        setup_index: A cache in which `StateStore` keeps its index of the module's objects. Clients
            whose states hold only plain data share it.
        is_plain: Whether `load_state_dict` overwrites all parameters and has no other effect.
    """

    def __init__(self, module: nn.Module, initial: dict[str, Tensor], base: Any = None) -> None:
        """Take a snapshot of the module.

        Args:
            module: The module.
            initial: Tensors by name, which the snapshot references instead of copying equal ones.
            base: The `WorkingModel` from before `setup_client`, whose unchanged parts are reused.
        """
        self.module = module
        self.module_values = ModuleStateRestorer(module, base and base.module_values)
        self._values = self.module_values.read("client.model")
        self._tensors = self._values["tensors"]
        # An expanded view of a parameter can be reset only through that parameter.
        is_expanded = any(0 in one.stride() for one in self._tensors.values() if is_dense(one))
        self.is_plain = has_default_state_handling(module) and not is_expanded
        for name, tensor in self._tensors.items():
            # A wrapper, such as an adapter, gives the tensors of its layer other names.
            initial_name = base._names.get(tensor.data_ptr(), name) if base else name
            original = initial.get(initial_name)
            self._tensors[name] = original if are_equal(tensor, original) else tensor.clone()
        self.added_attributes: dict[str, tuple[dict[str, Any], str]] = {}
        self.setup_index: Any = None
        if base is None:
            self._names = {one.data_ptr(): name for name, one in module.named_parameters()}
            self._entries = {
                name: table[key] for name, table, key in iter_attribute_locations(module)
            }
        else:
            self.added_attributes = base._find_added_attributes()

    def reset(self, copies_parameters: bool = True) -> nn.Module:
        """Restore the module to the snapshot and return it.

        If `copies_parameters` is false, the caller must overwrite the values of all parameters.
        """
        self.module_values.write(self._values, "client.model", copies_parameters)
        return self.module

    def record_setup(self) -> WorkingModel:
        """Return a snapshot of the module after `setup_client`; `self` if nothing has changed."""
        if self.module_values.is_unchanged(self._values):
            return self
        return WorkingModel(self.module, self._tensors, self)

    def _find_added_attributes(self) -> dict[str, tuple[dict[str, Any], str]]:
        """Return (holding dict, key) of each attribute set since the snapshot, by dotted name."""
        tensors = {id(one) for one in self._entries.values() if isinstance(one, Tensor)}
        return {
            name: (table, key)
            for name, table, key in iter_attribute_locations(self.module)
            if table[key] is not self._entries.get(name, self) and id(table[key]) not in tensors
        }


class _StructureSnapshot:
    """A snapshot of one layer or parameter: its class, attributes, hooks and container items.

    Attributes:
        owner: The layer or parameter.
        attributes: A shallow copy of its `__dict__` at the time of the snapshot.
    """

    def __init__(self, owner: nn.Module | Tensor) -> None:
        self.owner = owner
        self.attributes = dict(vars(owner))
        # A parametrization gives its layer another class.
        self._class = type(owner)
        self._containers = [
            one for one in self.attributes.values() if isinstance(one, MUTABLE_TYPES)
        ]
        self._items = {id(one): list_items(one) for one in self._list_containers() if one}

    def restore(self) -> None:
        """Reset the owner's class, attributes, hooks and container items to the snapshot."""
        if type(self.owner) is not self._class:
            self.owner.__class__ = self._class  # type: ignore[assignment]
        vars(self.owner).clear()
        vars(self.owner).update(self.attributes)
        for container in self._list_containers():
            if (container or id(container) in self._items) and self._has_changed_items(container):
                replace_container_items(container, self._items.get(id(container), []))

    def has_changed(self) -> bool:
        """Return whether the layer or parameter differs from the snapshot."""
        return (
            type(self.owner) is not self._class
            or vars(self.owner).keys() != self.attributes.keys()
            or bool(self.find_changes())
            or any(map(self._has_changed_items, self._list_containers()))
        )

    def find_changes(self) -> dict[str, Any]:
        """Return the attributes assigned or mutated since the snapshot, except torch internals."""
        return {
            key: value
            for key, value in vars(self.owner).items()
            if key not in _TORCH_INTERNAL_ATTRIBUTES
            and (
                value is not self.attributes.get(key, self)
                or (isinstance(value, MUTABLE_TYPES) and self._has_changed_items(value))
            )
        }

    def find_storable_changes(self) -> dict[str, Any]:
        """Return the changes that are serializable data, except a layer's tensors.

        `list_tensors` yields those tensors with the parameters and buffers.
        """
        is_parameter = isinstance(self.owner, Tensor)
        return {
            key: value
            for key, value in self.find_changes().items()
            if _is_serializable_data(value) and (is_parameter or not isinstance(value, Tensor))
        }

    def _list_containers(self) -> list[Any]:
        """Return the mutable containers among the attributes, and a parameter's hook dicts."""
        if isinstance(self.owner, Tensor):
            hooks = (one for one in get_gradient_hooks(self.owner) if one is not None)
            return [*self._containers, *hooks]
        return self._containers

    def _has_changed_items(self, container: Any) -> bool:
        """Return whether a container's items have changed since the snapshot."""
        before = self._items.get(id(container), ())
        if not before or len(before) != len(container):
            return len(before) != len(container)
        pairs = zip(before, list_items(container), strict=True)
        if isinstance(container, dict):
            return any(_is_different(a[0], b[0]) or _is_different(a[1], b[1]) for a, b in pairs)
        return any(_is_different(a, b) for a, b in pairs)


def _is_different(a: Any, b: Any) -> bool:
    """Return whether two values differ: numbers and strings by value, all else by identity."""
    return a is not b and not (type(a) is type(b) and type(a) in PRIMITIVE_TYPES and a == b)


def list_layers_kept_in_eval_mode(module: nn.Module | None) -> list[nn.Module]:
    """Return the layers that are in eval mode although the whole module is in train mode."""
    layers = module.modules() if module is not None and module.training else ()
    return [layer for layer in layers if not layer.training]


def enter_train_mode(module: nn.Module, eval_layers: list[nn.Module]) -> None:
    """Put a module in train mode, except these layers."""
    module.train()
    for layer in eval_layers:
        layer.training = False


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


def is_torch_hook_dict(attribute_name: str, value: Any) -> bool:
    """Return whether `attribute_name` is one of torch's hook dicts, such as `_forward_hooks`.

    The keys of such a dict differ between processes.
    """
    return isinstance(value, dict) and attribute_name.startswith("_") and "_hooks" in attribute_name


def list_torch_hooks(owner: Any) -> list[Any]:
    """Return the hooks of a layer, an optimizer or a tensor."""
    tables = [value for key, value in vars(owner).items() if is_torch_hook_dict(key, value)]
    if isinstance(owner, Tensor):
        tables += get_gradient_hooks(owner)
    return [hook for table in tables if table for hook in table.values()]


def has_default_state_handling(module: nn.Module) -> bool:
    """Return whether `state_dict`, `load_state_dict` and `train` run only the code of torch.nn."""
    layers = [*module.modules()]
    classes = {kind for layer in layers for kind in type(layer).__mro__}
    custom = [kind for kind in classes if not kind.__module__.startswith("torch.nn.modules.")]
    entries = (entry for owner in (*layers, *custom) for entry in vars(owner).items())
    return all(
        is_torch_hook_dict(key, value) and not value
        for key, value in entries
        if _STATE_MEMBER_PATTERN.search(key)
    )


def summarize_module_structure(module: nn.Module) -> dict[str, Any]:
    """Return a module's layer classes, parameter dtypes and numbers of hooks.

    Saved states do not include these, so two summaries are compared to detect a change that would
    be lost. The keys are phrases for warnings, such as "the class of layer fc".
    """
    outline: dict[str, Any] = {}
    for name, part in (*module.named_modules(), *module.named_parameters()):
        if isinstance(part, Tensor):
            outline[f"the dtype of {name}"] = part.dtype
        else:
            name = f"layer {name}" if name else "the outermost layer"
            outline[f"the class of {name}"] = type(part).__name__
        outline[f"the hooks of {name}"] = len(list_torch_hooks(part))
    return outline


def iter_attribute_locations(module: nn.Module) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield the location of each parameter, buffer and custom attribute in a module's layers.

    A location is (dotted name, dict, key), where `dict[key]` holds the value.
    """
    for name, part in (*module.named_modules(), *module.named_parameters()):
        tensor_tables = get_parameter_and_buffer_dicts(part) if isinstance(part, nn.Module) else ()
        for table in (vars(part), *tensor_tables):
            keys = (
                key for key in table if key not in _TORCH_INTERNAL_ATTRIBUTES and key != "training"
            )
            yield from ((f"{name}.{key}".lstrip("."), table, key) for key in keys)
