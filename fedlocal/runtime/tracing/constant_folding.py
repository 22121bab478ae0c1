"""Precompute the constants of a traced graph, and call its operations through faster functions."""

from operator import getitem
from typing import Any, cast

import torch
from torch import Tensor
from torch.fx import GraphModule, Node
from torch.fx.node import map_arg

from fedlocal.runtime.tracing.graph_passes import (
    VIEW_OPS,
    find_mutated_nodes,
    find_running_stat_nodes,
    has_in_place_ops,
    is_random_op,
    remove_dead_code,
)
from fedlocal.runtime.tracing.trace import empty_like
from fedlocal.utils.torch_private import LOG_SOFTMAX, UNSAFE_VIEW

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

# Functions that accept an operator's arguments unchanged. Matching by name is unsafe: some
# functions have other defaults, so omitted arguments would silently change.
FAST_FUNCTIONS: dict[Any, Any] = {
    aten.add.Tensor: torch.add,
    aten.addcmul.default: torch.addcmul,
    aten.bmm.default: torch.bmm,
    aten.cat.default: torch.cat,
    aten.div.Tensor: torch.div,
    aten.gather.default: torch.gather,
    aten.mean.dim: torch.mean,
    aten.mm.default: torch.mm,
    aten.mul.Tensor: torch.mul,
    aten.neg.default: torch.neg,
    aten.permute.default: torch.permute,
    aten.relu.default: torch.relu,
    aten.reshape.default: torch.reshape,
    aten.scatter_add.default: torch.scatter_add,
    aten.select.int: torch.select,
    aten.sigmoid.default: torch.sigmoid,
    aten.split_with_sizes.default: torch.split_with_sizes,
    aten.sub.Tensor: torch.sub,
    aten.sum.dim_IntList: torch.sum,
    aten.tanh.default: torch.tanh,
    aten.transpose.int: torch.transpose,
    aten.unsqueeze.default: torch.unsqueeze,
    aten.where.self: torch.where,
}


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


def substitute_fast_functions(graph: GraphModule) -> None:
    """Replace common ATen operators by torch functions, saving 1 to 2 microseconds per call.

    Results are bit-identical. This must be the last pass: no other pass knows these functions.
    """
    # Some kernels lay out their results otherwise than the trace says, and a view may need a copy.
    # A copy would miss a write to its source.
    written = find_mutated_nodes(graph)
    for node in graph.graph.nodes:
        if node.target in (aten.view.default, UNSAFE_VIEW) and node not in written:
            node.target = torch.reshape
        node.target = FAST_FUNCTIONS.get(node.target, node.target)
        _speed_up_index_or_log_softmax(node)
    # A module looks for its buffers in Python, at every call.
    for node in graph.graph.find_nodes(op="get_attr"):
        if "." not in (name := str(node.target)):
            vars(graph)[name] = getattr(graph, name)
    graph.recompile()


def _speed_up_index_or_log_softmax(node: Node) -> None:
    """Change an ATen index or log-softmax node to call a faster torch equivalent, if one exists.

    An equivalent exists for a single, non-scalar index tensor on the first axis, and for a
    log-softmax that keeps the dtype. Other nodes are left unchanged.
    """
    if node.target is aten.index.Tensor:
        source, (rows, *others) = cast(Any, node.args)
        # An index without dimensions would give a view.
        if not others and "val" in rows.meta and rows.meta["val"].dim():
            node.target = getitem
            node.args = (source, rows)
    elif node.target is LOG_SOFTMAX and node.args[2:] == (False,):
        node.target = torch.log_softmax
        node.args = node.args[:2]
