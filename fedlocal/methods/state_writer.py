"""Serialize a state as a JSON graph plus tensors, preserving aliases between its parts.

None, numbers and strings stand for themselves, and [n] refers to node n. A node is a dict with a
"kind", and with the "path" of the object if a setup hook has built it. `state_reader.py` reads it.
"""

import random
from collections import defaultdict
from collections.abc import Iterable, Iterator
from io import IOBase
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.methods.containers import MUTABLE_TYPES, PRIMITIVE_TYPES, describe_container_type
from fedlocal.methods.errors import MethodError
from fedlocal.methods.packing import Packer, can_pack, is_dense
from fedlocal.methods.setup_objects import (
    SetupObjectIndex,
    iter_items_with_paths,
    list_captured_objects,
    list_hooks_with_paths,
)
from fedlocal.objective.network.quantized import is_quantized

Node = dict[str, Any]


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
        if is_entry and isinstance(value, Tensor) and self._is_external_tensor(value):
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

    def _is_external_tensor(self, tensor: Tensor) -> bool:
        """Return whether a tensor belongs to a model or a shared object, and not to the state."""
        return id(tensor) in self._setup_objects.opaque_ids and id(tensor) not in map(
            id, self._packer.objects
        )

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
        if (
            not form
            and type(value) is defaultdict
            and id(value.default_factory) in self._setup_objects.paths
        ):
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


def _get_memory_key(tensor: Tensor) -> tuple[Any, ...]:
    """Return (address, dtype, shape, strides), which identify a view of memory."""
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _find_address_range(tensor: Tensor) -> tuple[int, int]:
    """Return the address of a tensor's first element, and the address after its last."""
    last = sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.itemsize
