"""Number of multiplications and additions in matrix products and convolutions."""

from collections.abc import Callable
from typing import Any

import torch
from torch.fx import GraphModule, Node
from torch.utils.flop_counter import FlopCounterMode

from fedlocal.runtime.tracing.graph_passes import run_on_fake_tensors
from fedlocal.utils.torch_private import is_allocating_operation


def count_flops(function: Callable[[], Any]) -> int:
    """Call a function and return the FLOPs of the matrix products and convolutions that it runs."""
    with FlopCounterMode(display=False) as counter:
        function()
    return counter.get_total_flops()


def count_graph_flops(graph: GraphModule) -> int:
    """Return the FLOPs of a traced graph from its shapes, without computing any value."""
    nodes: list[Any] = [node for node in graph.graph.nodes if _may_be_matmul_or_convolution(node)]
    return count_flops(lambda: [run_on_fake_tensors(node.target, node) for node in nodes])


def _may_be_matmul_or_convolution(node: Node) -> bool:
    """Return whether a node may be a matrix product or a convolution, whose FLOPs are counted."""
    is_pointwise = torch.Tag.pointwise in getattr(node.target, "tags", ())
    # Normalizations have no products, and torch takes long to find their shapes.
    is_free = is_pointwise or "_norm" in str(node.target)
    return is_allocating_operation(node.target) and bool(node.all_input_nodes) and not is_free
