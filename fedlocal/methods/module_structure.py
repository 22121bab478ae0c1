"""Record and restore everything about a module except the numbers in its tensors."""

import re
from collections.abc import Iterator
from typing import Any

from torch import Tensor, nn

from fedlocal.methods.containers import (
    MUTABLE_TYPES,
    PRIMITIVE_TYPES,
    list_items,
    replace_container_items,
)
from fedlocal.utils.torch_private import get_gradient_hooks, get_parameter_and_buffer_dicts

# The private attributes of every module: its parameters, buffers, layers and hooks.
TORCH_INTERNAL_ATTRIBUTES = {key for key in vars(nn.Module()) if key.startswith("_")}
# Names of the methods and hook tables that run when a module is saved, loaded or put in train mode.
_STATE_MEMBER_PATTERN = re.compile("state_dict|extra_state|^train$")


class StructureSnapshot:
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
            if key not in TORCH_INTERNAL_ATTRIBUTES
            and (
                value is not self.attributes.get(key, self)
                or (isinstance(value, MUTABLE_TYPES) and self._has_changed_items(value))
            )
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
                key for key in table if key not in TORCH_INTERNAL_ATTRIBUTES and key != "training"
            )
            yield from ((f"{name}.{key}".lstrip("."), table, key) for key in keys)
