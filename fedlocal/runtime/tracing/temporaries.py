"""Reuse of large temporary vectors by the elementwise operations that read them last.

Writing to memory that was just read is faster than writing to new memory. Bits stay the same.
"""

from torch.fx import GraphModule, Node

from fedlocal.runtime.tracing.graph_passes import has_in_place_ops
from fedlocal.runtime.tracing.large_updates import LARGE_MODEL_SIZE, OUT_VARIANTS
from fedlocal.utils.buffer_pool import allocate_tensor


def reuse_temporaries(graph: GraphModule) -> None:
    """Rewrite a graph's large elementwise operations to reuse memory for their results.

    An operation overwrites a temporary operand that nothing reads later. If there is none, a 1-D
    result gets memory from the buffer pool. A graph with in-place operations is left unchanged.
    """
    if has_in_place_ops(graph):
        return
    order = {node: place for place, node in enumerate(graph.graph.nodes)}
    large = {
        n for n in order if n.target in OUT_VARIANTS and n.meta["val"].numel() >= LARGE_MODEL_SIZE
    }

    def is_free(operand: Node, reader: Node) -> bool:
        # Results of these operations are new memory, and they make no views of their operands.
        is_dead = all(user in large and order[user] <= order[reader] for user in operand.users)
        return operand in large and is_dead and _get_layout(operand) == _get_layout(reader)

    reusable = {
        n: [one for one in n.all_input_nodes if is_free(one, n)] for n in order if n in large
    }
    for node, free in reusable.items():
        # With several axes, the kernel chooses the result's layout.
        if not free and (value := node.meta["val"]).dim() == 1:
            with graph.graph.inserting_before(node):
                free = [graph.graph.call_function(allocate_tensor, ([len(value)], value.dtype))]
        if free:
            node.target = OUT_VARIANTS[node.target]
            node.update_kwarg("out", free[0])
    graph.recompile()


def _get_layout(node: Node) -> tuple[object, ...]:
    """Return the shape, strides and dtype of a node's tensor."""
    value = node.meta["val"]
    return value.shape, value.stride(), value.dtype
