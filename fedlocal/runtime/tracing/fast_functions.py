"""Replacement of a traced graph's operations by torch's own functions, which are faster to call."""

from operator import getitem
from typing import Any, cast

import torch
from torch.fx import GraphModule, Node

from fedlocal.runtime.tracing.graph_passes import find_mutated_nodes
from fedlocal.utils.torch_private import LOG_SOFTMAX, UNSAFE_VIEW

aten = torch.ops.aten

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
