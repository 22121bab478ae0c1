"""Precompute the constants of a traced graph."""

import torch
from torch import Tensor
from torch.fx import GraphModule, Node
from torch.fx.node import map_arg

from fedlocal.runtime.tracing.graph_passes import (
    VIEW_OPS,
    find_running_stat_nodes,
    has_in_place_ops,
    is_random_op,
    remove_dead_code,
)
from fedlocal.runtime.tracing.shape_inference import empty_like

aten = torch.ops.aten

# Functions whose result depends on a shape only.
FACTORY_OPS = {
    aten.arange.default,
    aten.arange.start,
    aten.arange.start_step,
    aten.full.default,
    aten.full_like.default,
    aten.new_full.default,
    aten.new_ones.default,
    aten.new_zeros.default,
    aten.ones.default,
    aten.ones_like.default,
    aten.scalar_tensor.default,
    aten.zeros.default,
    aten.zeros_like.default,
}
# Maximum bytes of a folded constant. Larger ones hold memory, and are as fast to create as to read.
MAX_CONSTANT_BYTES = 1 << 20


def fold_constants(graph: GraphModule) -> None:
    """Precompute small constants, such as the ones and zeros that start each backward pass.

    The graph is rewritten in place, with bit-identical results. It is left unchanged if it has
    in-place operations, which might overwrite a constant.
    """
    if has_in_place_ops(graph):
        return
    values: dict[Node, Tensor] = {}
    statistics = find_running_stat_nodes(graph)
    for node in graph.graph.nodes:
        if (
            node.op == "call_function"
            and node not in statistics
            and _is_foldable_constant(node, values)
        ):
            # Constants depend on the shapes of other nodes, and not on their values.
            args, kwargs = map_arg(
                (node.args, node.kwargs),
                lambda n: values[n] if n in values else empty_like(n.meta["val"]),
            )
            values[node] = node.target(*args, **kwargs)  # type: ignore[operator]
    for node, value in values.items():
        if any(user not in values for user in node.users):
            _replace_with_constant(graph, node, value)
    remove_dead_code(graph)


def _is_foldable_constant(node: Node, folded_values: dict[Node, Tensor]) -> bool:
    """Return whether a graph node's result is a small tensor that can be precomputed.

    The node must be a factory such as `zeros`, or a deterministic view or elementwise operation on
    the already precomputed nodes in `folded_values`.
    """
    value = node.meta.get("val")
    if not isinstance(value, Tensor) or value.nbytes > MAX_CONSTANT_BYTES:
        return False
    if node.target in FACTORY_OPS:
        return True
    if node.target not in VIEW_OPS and torch.Tag.pointwise not in getattr(node.target, "tags", ()):
        return False
    inputs = node.all_input_nodes
    return not is_random_op(node) and bool(inputs) and all(used in folded_values for used in inputs)


def _replace_with_constant(graph: GraphModule, node: Node, value: Tensor) -> None:
    """Replace a node by a buffer of the graph that holds its value."""
    name = f"_constant_{node.name}"
    graph.register_buffer(name, value, persistent=False)
    with graph.graph.inserting_before(node):
        constant = graph.graph.get_attr(name)
    constant.meta["val"] = node.meta["val"]
    node.replace_all_uses_with(constant)
