"""Update a large model's state in place between local steps, and reuse large temporary vectors.

Components stay pure functions. The first step of a scan allocates the results of its update, and
each later step overwrites them. Tensors that the scan was given are never written to.

Reuse of large temporary vectors by the elementwise operations that read them last.

Writing to memory that was just read is faster than writing to new memory. Bits stay the same.
"""

from typing import Any

from torch import Tensor
from torch.fx import GraphModule, Node
from torch.fx.node import map_arg

from fedlocal.runtime.tracing.graph_passes import find_aliases, has_in_place_ops
from fedlocal.runtime.tracing.large_updates import LARGE_MODEL_SIZE, OUT_VARIANTS, BlockwiseUpdate
from fedlocal.utils.machine.buffer_pool import allocate_tensor


def enable_in_place_updates(graph: GraphModule) -> bool:
    """Let a traced training step write its new state into the memory of the old state, where safe.

    Output i of the graph must be the next value of input i. Only the results of `BlockwiseUpdate`
    calls, the optimizer updates of large models, are affected. A graph with such a call gains a
    last boolean argument `in_place`, which turns the overwriting on.

    Returns:
        Whether the argument was added.
    """
    calls = [node for node in graph.graph.nodes if node.op == "call_module"]
    if not calls:
        return False
    inputs = graph.graph.find_nodes(op="placeholder")
    with graph.graph.inserting_after(inputs[-1]):
        in_place = graph.graph.placeholder("in_place")
    # All are found first: as an argument of one call, an input would count as read by it.
    reusable_by_call = [_find_overwritable_inputs(graph, call, inputs) for call in calls]
    for call, reusable in zip(calls, reusable_by_call, strict=True):
        call.args = (*call.args, reusable, in_place)
    graph.recompile()
    return True


def _find_overwritable_inputs(
    graph: GraphModule, update_node: Node, inputs: list[Node]
) -> list[Node | None]:
    """Return, for each result of an optimizer update, a graph input to overwrite, or None.

    Args:
        graph: A traced training step, whose output i is the next value of input i.
        update_node: The node that calls the update, a `BlockwiseUpdate`.
        inputs: The graph's placeholder nodes.
    """
    blocks: Any = graph.get_submodule(str(update_node.target))
    reusable: list[Node | None] = [None] * len(blocks.dtypes)
    for result in update_node.users:
        index: Any = result.args[1]
        old = _find_state_input(result, inputs)
        if old is not None and _can_overwrite(old, update_node, blocks, index):
            reusable[index] = old
    return reusable


def _find_state_input(result: Node, inputs: list[Node]) -> Node | None:
    """Return the graph input of which `result` is the updated value; None unless there is just one.

    The graph is a training step, whose output i is passed as `inputs[i]` to the next step.
    """
    outputs: Any = result.graph.output_node().args[0]
    views = find_aliases(result)
    holders = [old for old, new in zip(inputs, outputs, strict=False) if new in views]
    return holders[0] if len(holders) == 1 else None


def _can_overwrite(
    state_input: Node, update_node: Node, update: BlockwiseUpdate, result_index: int
) -> bool:
    """Return whether a result of an optimizer update can safely be written into a graph input.

    The input must be contiguous, have the result's size and dtype, and not be read after the write.

    Args:
        state_input: The graph input that would be overwritten, such as the old parameters.
        update_node: The node that calls `update`.
        update: The module that computes the optimizer update.
        result_index: Position of the result among those of `update`.
    """
    if (
        not _is_contiguous_with_size(state_input, update.size)
        or state_input.meta["val"].dtype != update.dtypes[result_index]
    ):
        return False
    parts, vectors, numbers = update_node.args
    views = find_aliases(state_input)
    nodes = list(update_node.graph.nodes)
    # A factor of a gradient's product may be a parameter, and every block reads it.
    read: list[Node] = []
    map_arg((parts, numbers), read.append)
    read += [one for node in nodes[nodes.index(update_node) + 1 :] for one in node.all_input_nodes]
    return views.isdisjoint(read) and all(
        _is_contiguous_with_size(vector, update.size)
        and place not in update.read_after[result_index]
        for place, vector in enumerate(vectors)  # type: ignore[arg-type]
        if vector in views
    )


def _is_contiguous_with_size(node: Node, size: int) -> bool:
    """Return whether a node's tensor is contiguous and has `size` elements."""
    value: Tensor = node.meta["val"]
    return value.numel() == size and value.is_contiguous()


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
