"""Recording of the tensor operations of a function as a graph.

`torch.fx.experimental.proxy_tensor.make_fx` makes the same graph, and imports torch's compiler for
it, which takes as long as the import of torch.
"""

from collections.abc import Callable, Sequence
from operator import getitem
from typing import Any

import torch
from torch import Tensor, is_tensor
from torch.fx import Graph, GraphModule, Node
from torch.fx.node import map_aggregate

from fedlocal.runtime.tracing.shape_inference import ShapeInference, empty_like
from fedlocal.utils.torch_private import (
    TO_COPY,
    LightweightDispatchMode,
    is_fake_tensor,
    is_mutating_operation,
    use_fake_tensors,
)

aten = torch.ops.aten
# A constant of a graph must not share its memory with what the operations write to.
COPYING_VARIANTS: dict[Any, Any] = {aten.lift_fresh.default: aten.lift_fresh_copy.default}
# The storage, dtype, shape, strides and offset of a tensor.
_MemoryKey = tuple[torch.UntypedStorage, torch.dtype, torch.Size, tuple[int, ...], int]


class FxGraphRecorder(LightweightDispatchMode):
    """Dispatch mode that records every tensor operation in an FX graph.

    Operations run on fake tensors, which have shapes but no data. A real tensor that the traced
    function uses, for example from a closure, is stored as a constant of the graph.
    """

    def __init__(self, inputs: Sequence[Tensor]) -> None:
        """Begin with a placeholder for each input, a tensor without values."""
        super().__init__()
        self.graph = Graph()
        self.constants: dict[str, Tensor] = {}
        self._nodes: dict[int, Node] = {}
        # The memory of each node when it was recorded.
        self._memory: dict[Node, _MemoryKey] = {}
        self._fake_constants: dict[int, Tensor] = {}
        self._shapes = ShapeInference()
        for place, tensor in enumerate(inputs):
            self._register_producer(tensor, self.graph.placeholder(f"input_{place}"))

    def find_node(self, argument: Any) -> Any:
        """Return the node that makes a tensor; other arguments are returned as they are."""
        if not is_tensor(argument):
            return argument
        tensor = self._to_fake_tensor(argument)
        node = self._nodes.get(id(tensor))
        memory = _get_memory_key(tensor)
        if node is not None and self._memory[node] == memory:
            return node
        # `tensor.data = other` is no operation, and gives a tensor the memory of another one.
        for node in reversed(self._memory):
            if self._memory[node] == memory:
                return node
        raise NotImplementedError("a tensor has been kept from an earlier call")

    def restore_layouts(self) -> None:
        """Give each node the layout that its tensor had, before `unsqueeze_` or the like."""
        for node, memory in self._memory.items():
            if _get_memory_key(tensor := node.meta["val"]) != memory:
                storage, dtype, *layout = memory
                whole = tensor.new_empty(storage.nbytes() // dtype.itemsize, dtype=dtype)
                node.meta["val"] = whole.as_strided(*layout)

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        arguments = args, kwargs or {}
        args, kwargs = map_aggregate(arguments, self._to_fake_tensor)
        # An operation in place may change the layout by which a node is found.
        operands = map_aggregate(arguments, self.find_node) if is_mutating_operation(func) else None
        if func is TO_COPY and not is_tensor(args[0]) and kwargs.get("dtype"):
            # A scalar combined with batched tensors, whose value torch would keep.
            result = torch.empty((), dtype=kwargs["dtype"], device=kwargs.get("device"))
        else:
            result = self._shapes.infer(func, args, kwargs)
        outputs = [result] if is_tensor(result) else result
        has_tensors = isinstance(outputs, list | tuple) and any(map(is_tensor, outputs))
        if has_tensors or operands:
            operands = operands or map_aggregate(arguments, self.find_node)
            node = self.graph.call_function(COPYING_VARIANTS.get(func, func), *operands)
            if is_tensor(result):
                self._register_producer(result, node)
            elif has_tensors:
                for place, tensor in enumerate(outputs):
                    if is_tensor(tensor):
                        self._register_producer(
                            tensor, self.graph.call_function(getitem, (node, place))
                        )
        return result

    def _to_fake_tensor(self, argument: Any) -> Any:
        """Register a real tensor as a constant and return its fake tensor; pass on other values."""
        if not is_tensor(argument) or is_fake_tensor(argument):
            return argument
        if argument.layout != torch.strided:
            raise NotImplementedError("a sparse tensor")
        if id(argument) not in self._fake_constants:
            name = f"_tensor_{len(self.constants)}"
            self.constants[name] = argument
            self._fake_constants[id(argument)] = empty = empty_like(argument)
            self._register_producer(empty, self.graph.get_attr(name))
        return self._fake_constants[id(argument)]

    def _register_producer(self, tensor: Tensor, node: Node) -> None:
        """Register a node as the producer of a tensor."""
        # This also keeps the tensor alive, so that its id is not reused.
        node.meta["val"] = tensor
        self._memory[node] = _get_memory_key(tensor)
        self._nodes[id(tensor)] = node


def _get_memory_key(tensor: Tensor) -> _MemoryKey:
    """Return the storage, dtype, shape, strides and offset of a tensor."""
    layout = tensor.shape, tensor.stride(), int(tensor.storage_offset())
    return tensor.untyped_storage(), tensor.dtype, *layout


class _LazyCodeGraphModule(GraphModule):
    """A GraphModule that generates its code when `forward` is read, instead of after each pass."""

    def recompile(self) -> Any:
        # Each GraphModule has a class of its own.
        setattr(type(self), "forward", property(_generate_code))  # noqa: B010


def _generate_code(module: GraphModule) -> Callable[..., Any]:
    """Generate the Python code of a module's graph, and return the new `forward`."""
    GraphModule.recompile(module)
    return module.forward


def record_graph(function: Callable[..., list[Tensor]], inputs: Sequence[Tensor]) -> GraphModule:
    """Trace `function(*inputs)`, which must be pure, and return its operations as an FX graph.

    The function runs on fake tensors with the layouts of `inputs` but no data, so data-dependent
    code, such as `.item()`, raises an error.
    """
    with use_fake_tensors():
        fake_inputs = [empty_like(tensor) for tensor in inputs]
        with FxGraphRecorder(fake_inputs) as recorder:
            outputs = function(*fake_inputs)
        recorder.graph.output([recorder.find_node(tensor) for tensor in outputs])
        recorder.restore_layouts()
    return _LazyCodeGraphModule(recorder.constants, recorder.graph)
