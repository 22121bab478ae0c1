"""A traced local step for a GPU: its form that works in place, and what keeps it from a graph."""

from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.fx import GraphModule, Node

from fedlocal.runtime.tracing.graph_passes import (
    VIEW_OPS,
    find_aliases,
    fold_constants,
    has_in_place_ops,
    substitute_fast_functions,
)
from fedlocal.runtime.tracing.large_updates import OUT_VARIANTS
from fedlocal.runtime.tracing.layer_updates import hoist_ops_before_splits, use_per_layer_updates
from fedlocal.runtime.tracing.layouts import (
    HOST_READS,
    enforce_kernel_input_strides,
    remove_convolution_copies,
)
from fedlocal.runtime.tracing.trace import FlatFunction, InPlaceStep
from fedlocal.utils.torch_private import TO_COPY

aten = torch.ops.aten

# The only operations of `torch.linalg` that never wait for an error code.
_PLAIN_LINALG = (aten.linalg_vector_norm.default, aten.linalg_cross.default)


@dataclass(frozen=True, eq=False)
class TracedGpuStep(InPlaceStep):
    """A traced local training step on a GPU, in an out-of-place and an in-place form.

    Both take a flat list of tensors, of which the first `result_count` are the training state.

    Attributes:
        forward: Returns the next state, and changes no argument.
        advance: Overwrites the state arguments, which must be contiguous and share no memory.
        result_count: Number of state tensors.
        read_mask: Whether the step reads each argument.
        constants: Other tensors that it reads, such as the examples and frozen parameters.
        obstacle: Why the step cannot be captured as a CUDA graph; "" if no reason is known.
    """

    forward: FlatFunction
    advance: Callable[..., None]
    result_count: int
    read_mask: list[bool]
    constants: list[Tensor]
    obstacle: str

    def __call__(self, *tensors: Tensor) -> Any:
        """Take a step whose results are new tensors."""
        return self.forward(*tensors)

    def in_place(self, *tensors: Tensor) -> Sequence[Tensor]:
        if self.obstacle or not all(tensor.is_contiguous() for tensor in tensors):
            return self.forward(*tensors)
        self.advance(*tensors)
        return tensors[: self.result_count]


def build_traced_gpu_step(graph: GraphModule, compiled: FlatFunction | None) -> TracedGpuStep:
    """Build a GPU step from a traced graph, using its `compiled` version if there is one."""
    obstacle = _find_cuda_graph_obstacle(graph)
    reads = [bool(node.users) for node in graph.graph.find_nodes(op="placeholder")]
    constants = [getattr(graph, str(node.target)) for node in graph.graph.find_nodes(op="get_attr")]
    if compiled:
        forward = in_place = compiled
    else:
        enforce_kernel_input_strides(graph)
        remove_convolution_copies(graph)
        hoist_ops_before_splits(graph)
        fold_constants(graph)
        # The copy shares the constants.
        overwriting = GraphModule(graph, deepcopy(graph.graph))
        _rewrite_updates_in_place(overwriting)
        substitute_fast_functions(graph)
        substitute_fast_functions(overwriting)
        forward = graph.forward
        in_place = overwriting.forward
    results = len(_pair_state_inputs_and_outputs(graph))
    return TracedGpuStep(
        forward, partial(_step_in_place, in_place), results, reads, constants, obstacle
    )


def _step_in_place(step: FlatFunction, *tensors: Tensor) -> None:
    """Call `step(*tensors)`, and copy result i into `tensors[i]` unless it is there already."""
    results = step(*tensors)
    state = {tensor.untyped_storage().data_ptr() for tensor in tensors[: len(results)]}
    copies = [
        # A result may be another part of the state, which is about to be overwritten.
        (old, new.clone() if new.untyped_storage().data_ptr() in state else new)
        for old, new in zip(tensors, results, strict=False)
        if new.data_ptr() != old.data_ptr() or not new.is_contiguous()
    ]
    for old, new in copies:
        old.copy_(new)


def _rewrite_updates_in_place(graph: GraphModule) -> None:
    """Rewrite a step's graph so that elementwise updates write into the old state, using `out=`.

    This saves a copy of the model. A graph that already has in-place operations is not changed.
    """
    if has_in_place_ops(graph):
        return
    order = {node: place for place, node in enumerate(graph.graph.nodes)}
    updates: dict[Node, Node] = {}
    for old, new in _pair_state_inputs_and_outputs(graph):
        while new.target in VIEW_OPS and _has_same_flat_layout(new, old):
            new = new.all_input_nodes[0]
        if new.target in OUT_VARIANTS and _can_overwrite(new, old, order):
            updates.setdefault(new, old)
    for new, old in updates.items():
        with graph.graph.inserting_before(new):
            out = graph.graph.call_function(aten.view.default, (old, new.meta["val"].shape))
        out.meta["val"] = new.meta["val"]
        new.target = OUT_VARIANTS[new.target]
        new.kwargs = {**new.kwargs, "out": out}
    use_per_layer_updates(graph)


def _can_overwrite(result_node: Node, input_node: Node, node_positions: dict[Node, int]) -> bool:
    """Return whether the elementwise `result_node` can safely write its result into `input_node`.

    Their memory layouts must match, and no later node may read `input_node` or a view of it.
    `node_positions` gives each node's position in the graph.
    """
    views = find_aliases(input_node)
    is_last = all(
        node_positions[user] <= node_positions[result_node] for view in views for user in view.users
    )
    operands = views.intersection(result_node.all_input_nodes)
    return is_last and all(
        _has_same_flat_layout(one, input_node) for one in (result_node, *operands)
    )


def _has_same_flat_layout(node: Node, other: Node) -> bool:
    """Return whether both tensors are contiguous, with equal dtypes and numbers of elements."""
    a = node.meta["val"]
    b = other.meta["val"]
    is_dense = a.is_contiguous() and b.is_contiguous()
    return is_dense and a.numel() == b.numel() and a.dtype == b.dtype


def _pair_state_inputs_and_outputs(graph: GraphModule) -> list[tuple[Node, Node]]:
    """Return the (input node, output node) pair of each state tensor of a step's graph."""
    results: Any = graph.graph.output_node().args[0]
    return [*zip(graph.graph.find_nodes(op="placeholder"), results, strict=False)]


def _find_cuda_graph_obstacle(graph: GraphModule) -> str:
    """Return why a step cannot be captured as a CUDA graph; "" if no reason is known."""
    for node in graph.graph.nodes:
        if node.target in HOST_READS:
            return "batches are read on the host"
        if _has_uncapturable_cpu_access(node):
            return "the step uses a tensor on the CPU"
        if "linalg" in str(node.target) and node.target not in _PLAIN_LINALG:
            return f"{node.target} waits for the GPU"
    for old, new in _pair_state_inputs_and_outputs(graph):
        before = old.meta["val"]
        after = new.meta["val"]
        if (before.shape, before.dtype) != (after.shape, after.dtype):
            return "the step changes the shape or dtype of its state"
    return ""


def _has_uncapturable_cpu_access(node: Node) -> bool:
    """Return whether a node involves CPU memory in a way that prevents CUDA graph capture.

    This holds for copies between CPU and GPU, for non-scalar CPU operands of GPU operations, and
    for CPU inputs other than literals, whose values a CUDA graph would freeze at capture.
    """
    if node.op != "call_function":
        is_literal = all(user.target is aten.lift_fresh_copy.default for user in node.users)
        return _is_on_host(node) and not is_literal
    is_copy = node.target in (TO_COPY, aten.copy.default, aten.copy_.default)
    operands = [one for one in node.all_input_nodes if _is_on_host(one) != _is_on_host(node)]
    return any(is_copy or (_is_on_host(one) and one.meta["val"].dim()) for one in operands)


def _is_on_host(node: Node) -> bool:
    """Return whether a graph node's result is a tensor on the CPU."""
    value = node.meta.get("val")
    return isinstance(value, Tensor) and value.device.type == "cpu"
