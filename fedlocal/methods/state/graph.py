"""Serialize a state as a JSON graph plus tensors, and read it back into the objects from setup.

None, numbers and strings stand for themselves, and [n] refers to node n. A node is a dict with a
"kind", and with the "path" of the object if a setup hook has built it.
"""

import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from io import IOBase
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.methods.packing import (
    MUTABLE_TYPES,
    PRIMITIVE_TYPES,
    Packer,
    can_pack,
    create_container,
    describe_container_type,
    is_dense,
    overwrite_tensor,
    replace_container_items,
)
from fedlocal.methods.state.setup_objects import (
    SetupObjectIndex,
    iter_items_with_paths,
    list_captured_objects,
    list_hooks_with_paths,
    read_attributes_to_save,
)
from fedlocal.objective.network.frozen import is_quantized
from fedlocal.utils.checks import MethodError

Node = dict[str, Any]

_DTYPES = {name: one for name, one in vars(torch).items() if isinstance(one, torch.dtype)}


class _TensorRecord(NamedTuple):
    """A tensor seen during serialization, recorded to find out which tensors share memory.

    Attributes:
        tensor: The tensor.
        node_index: Its position in `StateWriter.nodes`; -1 for a model's tensor, which is saved
            separately.
        path: The expression that leads to it, such as "client.state['key']", for warnings.
        is_entry: Whether it is an item of the state dict, directly or in nested containers, as
            opposed to an attribute of an object.
    """

    tensor: Tensor
    node_index: int = -1
    path: str = ""
    is_entry: bool = False


class StateWriter:
    """Serializes a client's or the server's state as a JSON graph of objects, plus tensors.

    Each distinct object becomes one node, so that shared references survive loading.

    Attributes:
        nodes: The nodes of the graph, which references address by index.
        unstored: The objects that cannot be stored, by path.
    """

    def __init__(self, setup_objects: SetupObjectIndex, packer: Packer) -> None:
        self._setup_objects = setup_objects
        self._packer = packer
        self.nodes = list[Node]()
        self.unstored = dict[str, Any]()
        # The values are kept so that their ids stay unique.
        self._seen: dict[int, tuple[int, Any]] = {}
        self._tensors: list[_TensorRecord] = []

    def add(self, value: Any, path: str, is_entry: bool = False, key: Any = None) -> Any:
        """Add a value to the graph, and return its reference: [node index] or the literal itself.

        Args:
            value: The value.
            path: Its access path, such as "client.state['key']".
            is_entry: Whether only containers lie between the state and the value. An entry never
                shares memory with a model.
            key: Its key in a dict, which may be the name of a constant.

        Raises:
            MethodError: An entry has an unsupported type.
        """
        if type(value) is int and value in self._setup_objects.paths:
            # Optimizers index by `id(parameter)`, which differs in another process.
            self.nodes.append(Node(kind="id", path=self._setup_objects.paths[value]))
            return [len(self.nodes) - 1]
        if type(value) in PRIMITIVE_TYPES:
            return value
        # A tensor of a model or of a shared object does not belong to the state.
        is_opaque = id(value) in self._setup_objects.opaque_ids
        if is_entry and isinstance(value, Tensor) and is_opaque:
            if id(value) not in map(id, self._packer.objects):
                value = value.detach()
        if id(value) not in self._seen:
            index = len(self.nodes)
            node = Node()
            self._seen[id(value)] = index, value
            self.nodes.append(node)
            if id(value) in self._setup_objects.paths:
                node["path"] = self._setup_objects.paths[id(value)]
            if "path" in node and id(value) in self._setup_objects.opaque_ids:
                node["kind"] = "reference"
            elif is_dense(value):
                self._tensors.append(_TensorRecord(value, index, path, is_entry))
                node |= self._describe_tensor(value, path, is_entry, key)
            else:
                node |= self._describe_value(value, path, is_entry)
        return [self._seen[id(value)][0]]

    def link_views(self, model_tensors: Iterable[Tensor]) -> list[tuple[str, Tensor]]:
        """Mark the tensors that are views of another tensor, so that loading restores them.

        Args:
            model_tensors: Tensors outside the state that may be the base of a view.

        Returns:
            (path, base tensor) for each state entry that views a model and becomes a copy instead.
        """
        if not self._tensors:
            return []

        def rank_span(span: tuple[int, int, _TensorRecord]) -> tuple[int, int, bool]:
            """Sort a base before its views; among equal ranges, a setup object comes first."""
            start, end, record = span
            return start, -end, id(record.tensor) not in self._setup_objects.paths

        records = [_TensorRecord(one) for one in model_tensors] + self._tensors
        spans = [(*_find_address_range(one.tensor), one) for one in records if one.tensor.numel()]
        spans.sort(key=rank_span)
        base = None
        base_end = 0
        is_base_in_model = False
        copied = []
        for start, end, (tensor, node_index, path, is_entry) in spans:
            if base is None or end > base_end or tensor.dtype != base.dtype:
                if end - start == tensor.nbytes:
                    base = tensor
                    base_end = end
                    is_base_in_model = node_index < 0
            elif is_base_in_model and is_entry:
                # Quantized weights never change, so a copy and a view are the same.
                if not is_quantized(base):
                    copied.append((path, base))
            elif node_index >= 0:
                offset = (start - base.data_ptr()) // base.itemsize
                reference = self.add(base, "")
                self.nodes[node_index]["view"] = [reference, tensor.shape, tensor.stride(), offset]
                self.nodes[reference[0]]["stride"] = base.stride()
        return copied

    def _describe_tensor(self, tensor: Tensor, path: str, is_entry: bool, key: Any) -> Node:
        """Return the node of a dense tensor, with its gradient and memory layout; see `add`."""
        node = Node(kind="tensor", data=self._packer.add_tensor(tensor, key))
        if isinstance(tensor, nn.Parameter):
            node["is_parameter"] = True
        if tensor.requires_grad and tensor.is_leaf:
            node["grad"] = self.add(tensor.grad if is_dense(tensor.grad) else None, f"{path}.grad")
        # A fused optimizer needs its state in the layout of the parameters.
        if not (is_entry or tensor.is_contiguous()):
            node["stride"] = torch.empty_like(tensor).stride()
        setup_path = self._setup_objects.paths.get(id(tensor), "")
        if (memory := self._setup_objects.memory.get(setup_path)) is not None:
            node["is_in_place"] = _get_memory_key(memory) == _get_memory_key(tensor)
        return node

    def _describe_value(self, value: Any, path: str, is_entry: bool) -> Node:
        """Return the node of any value except a dense tensor, or record the value as unstored."""
        is_known = id(value) in self._setup_objects.paths
        form = describe_container_type(value)
        has_custom_factory = not form and type(value) is defaultdict
        if has_custom_factory and id(value.default_factory) in self._setup_objects.paths:
            factory = self.add(value.default_factory, path)
            items = self._describe_items(value, path, is_entry)
            return items | Node(form=["defaultdict"], factory=factory)
        if form or (is_known and isinstance(value, MUTABLE_TYPES)):
            return self._describe_items(value, path, is_entry) | {"form": form}
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc":
            data = self._packer.add_tensor(torch.from_numpy(np.array(value)))
            return Node(kind="array", data=data, is_scalar=isinstance(value, np.generic))
        if isinstance(value, torch.dtype | torch.device):
            return Node(kind=type(value).__name__, name=str(value).removeprefix("torch."))
        if is_known and (state := read_rng_state(value)) is not None:
            return Node(kind="generator", state=self.add(state, path))
        if is_known and (node := self._describe_object(value, path)):
            return node
        if is_entry and isinstance(value, PRIMITIVE_TYPES):
            return Node(kind="plain", value=value)
        if is_entry:
            raise MethodError(f"{path} is {self._packer.describe_unsupported(value)}")
        self.unstored[path] = value
        node = Node(kind="unstored", name=path)
        if can_pack(value):
            # See `StateReader.accepts_base_class`.
            node["data"] = self._packer.add(value, path)
        return node

    def _describe_items(self, container: Any, path: str, is_entry: bool) -> Node:
        """Return the node of a container, with references to its items and to a dict's keys."""
        named = iter_items_with_paths(container, path)
        if not isinstance(container, dict):
            return Node(kind="items", items=[self.add(one, at, is_entry) for at, one in named])
        values = zip(container, named, strict=True)
        node = Node(kind="items", items=[self.add(v, at, is_entry, k) for k, (at, v) in values])
        # A parameter that is a key keeps its identity.
        node["keys"] = [
            self.add(key, f"a key of {path}", is_entry and id(key) not in self._setup_objects.paths)
            for key in container
        ]
        if attributes := getattr(container, "__dict__", None):
            node["attributes"] = self._describe_attributes(attributes, path)
        return node

    def _describe_object(self, value: Any, path: str) -> Node | None:
        """Return the node of an object from setup; None for an iterator that cannot be stored."""
        inner = (*list_captured_objects(value, path), *list_hooks_with_paths(value, path))
        node = Node(kind="reference", inner=[self.add(one, at) for at, one in inner])
        if (attributes := self._setup_objects.read_attributes_to_store(value)) is not None:
            references = self._describe_attributes(attributes, path)
            return node | Node(kind="object", attributes=references)
        # The position of an iterator cannot be read.
        return None if isinstance(value, Iterator) and not isinstance(value, IOBase) else node

    def _describe_attributes(self, attributes: dict[str, Any], path: str) -> dict[str, Any]:
        """Add an object's attribute values to the graph, and return their references by name."""
        return {key: self.add(one, f"{path}.{key}") for key, one in attributes.items()}


def read_rng_state(value: Any) -> Any:
    """Return the state of a random number generator; None for another value."""
    if isinstance(value, torch.Generator | np.random.RandomState):
        return value.get_state()
    if isinstance(value, np.random.Generator):
        return value.bit_generator.state
    return value.getstate() if type(value) is random.Random else None


def _set_rng_state(generator: Any, state: Any) -> None:
    """Restore the state of a Python, NumPy or torch random number generator."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.set_state(state.cpu() if isinstance(state, Tensor) else state)


def _get_memory_key(tensor: Tensor) -> tuple[Any, ...]:
    """Return (address, dtype, shape, strides), which identify a view of memory."""
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _find_address_range(tensor: Tensor) -> tuple[int, int]:
    """Return the address of a tensor's first element, and the address after its last."""
    last = sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.itemsize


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
        is_untouched = self.returns_copies or id(setup_object) in self.setup_objects.opaque_ids
        target = None if is_untouched else setup_object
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
            data = overwrite_tensor(memory, data)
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
            setup_names = self.setup_objects.attribute_names.get(node["path"], ())
            for key in (read_attributes_to_save(target) or {}).keys() - node["attributes"].keys():
                # A private attribute may be one that another version of torch has added.
                if not (key.startswith("_") and key in setup_names):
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
