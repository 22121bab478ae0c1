"""Deserialize a state graph from `state_writer.py` into the objects that a setup hook created."""

import random
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.methods.containers import (
    MUTABLE_TYPES,
    create_container,
    replace_container_items,
)
from fedlocal.methods.packing import are_equal
from fedlocal.methods.setup_objects import SetupObjectIndex, read_attributes_to_save
from fedlocal.methods.state_writer import Node

_DTYPES = {name: one for name, one in vars(torch).items() if isinstance(one, torch.dtype)}


class MissingObjectError(LookupError):
    """A stored state refers to an object that does not exist in this process."""


@dataclass
class StateReader:
    """Deserializes a client's or the server's state from the object graph of a `StateWriter`.

    Each node is built once, so two references to one object still share it after loading.

    Attributes:
        nodes: The nodes of the graph from `StateWriter`.
        setup_objects: The objects that the setup hook created, which are restored in place.
        unpack: Builds a new tensor or plain value from its serialized form in a node.
        unstored: Objects that could not be serialized but still exist in this process, by path.
        returns_copies: Whether to return new containers and tensors, and leave `setup_objects`
            unchanged.
        accepts_base_class: Whether a container of an unknown subclass may be restored as its base
            class, such as a plain dict.
    """

    nodes: list[Node]
    setup_objects: SetupObjectIndex
    unpack: Callable[[Any], Tensor]
    unstored: Mapping[str, Any]
    returns_copies: bool = False
    accepts_base_class: bool = False
    _values: dict[int, Any] = field(default_factory=dict)

    def read(self, reference: Any) -> Any:
        """Return the value of a reference, which is a literal or a list [node index].

        Raises:
            MissingObjectError: The value needs an object that does not exist in this process.
        """
        if not isinstance(reference, list):
            return reference
        index = reference[0]
        if index not in self._values:
            try:
                self._values[index] = self._build_value(index, self.nodes[index])
            except MissingObjectError:
                self._values.pop(index, None)
                raise
        return self._values[index]

    def _build_value(self, index: int, node: Node) -> Any:
        """Return the value of a node, restored in place if a setup hook created the object."""
        setup_object = self.setup_objects.by_path.get(node.get("path", ""))
        target = (
            None
            if self.returns_copies or id(setup_object) in self.setup_objects.opaque_ids
            else setup_object
        )
        match node["kind"]:
            case "tensor":
                return self._build_tensor(node, target)
            case "items":
                return self._build_container(index, node, target)
            case "array":
                return self._build_array(node, target)
            case "id" if setup_object is not None:
                return id(setup_object)
            case "plain":
                return node["value"]
            case "dtype":
                return _DTYPES[node["name"]]
            case "device":
                return torch.device(node["name"]) if setup_object is None else setup_object
            case "unstored" if node["name"] in self.unstored:
                return self.unstored[node["name"]]
            case "unstored" if "data" in node and self.accepts_base_class:
                return self.unpack(node["data"])
        if setup_object is None or node["kind"] == "unstored":
            raise MissingObjectError
        self._values[index] = setup_object
        if target is not None:
            self._restore_object(node, target)
        return setup_object

    def _build_tensor(self, node: Node, target: Tensor | None) -> Tensor:
        """Restore a tensor with its strides and shared memory, into `target` if there is one."""
        if "view" in node and not self.returns_copies:
            reference, shape, stride, offset = node["view"]
            base = self.read(reference).data
            if base.stride() == tuple(self.nodes[reference[0]]["stride"]):
                data = base.as_strided(shape, stride, base.storage_offset() + offset).data
                return self._wrap_tensor(node, data, target)
        data = self.unpack(node["data"])
        if target is not None and node["is_in_place"]:
            memory = self.setup_objects.memory[node["path"]]
            data = memory if are_equal(data, memory) else memory.copy_(data)
        elif data.stride() != tuple(node.get("stride", data.stride())):
            data = data.new_empty_strided(data.shape, node["stride"]).copy_(data)
        return self._wrap_tensor(node, data, target)

    def _wrap_tensor(self, node: Node, data: Tensor, target: Tensor | None) -> Tensor:
        """Put `data` into the leaf `target` or a new tensor, and restore the node's gradient."""
        if target is None or not target.is_leaf:
            target = nn.Parameter(data, False) if "is_parameter" in node else data.detach()
        else:
            target.grad = None
            target.data = data
        grad = self.read(node.get("grad"))
        target.requires_grad_("grad" in node)
        target.grad = grad
        return target

    def _build_array(self, node: Node, target: Any) -> Any:
        """Restore a NumPy array or scalar; an existing `target` array is filled in place."""
        array = self.unpack(node["data"]).cpu().numpy()
        if node["is_scalar"]:
            return array[()]
        if target is None:
            return array
        if target.flags.writeable:
            target[...] = array
        return target

    def _build_container(self, index: int, node: Node, target: Any) -> Any:
        """Restore a container and its items; a mutable `target` is refilled in place."""
        form = node["form"] or ["dict" if "keys" in node else "list"]
        container = create_container(form, []) if target is None else target
        if not isinstance(container, MUTABLE_TYPES):
            return create_container(form, [*map(self.read, node["items"])])
        self._values[index] = container
        items = [*map(self.read, node["items"])]
        if "keys" in node:
            items = [*zip(map(self.read, node["keys"]), items, strict=True)]
        replace_container_items(container, items)
        if "factory" in node and isinstance(container, defaultdict):
            container.default_factory = self.read(node["factory"])
        if hasattr(container, "__dict__"):
            self._restore_object(node, container)
        return container

    def _restore_object(self, node: Node, target: Any) -> None:
        """Restore an existing object's attributes, captured variables and random state."""
        if node["kind"] == "generator":
            _set_rng_state(target, self.read(node["state"]))
        if node["kind"] == "object":
            for key in (read_attributes_to_save(target) or {}).keys() - node["attributes"].keys():
                # A private attribute may be one that another version of torch has added.
                if not (
                    key.startswith("_")
                    and key in self.setup_objects.attribute_names.get(node["path"], ())
                ):
                    object.__delattr__(target, key)
        for reference in node.get("inner", ()):
            with suppress(MissingObjectError):
                self.read(reference)
        for key, reference in node.get("attributes", {}).items():
            with suppress(MissingObjectError):
                value = self.read(reference)
                if self._is_opaque(reference, value, f"{node.get('path')}.{key}"):
                    continue
                if key in getattr(target, "__dict__", ()):
                    vars(target)[key] = value
                else:
                    object.__setattr__(target, key, value)

    def _is_opaque(self, reference: Any, value: Any, path: str) -> bool:
        """Return whether the attribute at `path` is a setup object whose contents are not stored.

        Only its owner's `load_state_dict` can restore such an attribute, and may have replaced it.
        """
        node = self.nodes[reference[0]] if isinstance(reference, list) else {}
        is_data = not (callable(value) or isinstance(value, Tensor))
        return is_data and node.get("kind") == "reference" and node["path"] == path


def _set_rng_state(generator: Any, state: Any) -> None:
    """Restore the state of a Python, NumPy or torch random number generator."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.set_state(state.cpu() if isinstance(state, Tensor) else state)
