"""In-place updates of a large model's state between consecutive local steps.

Components stay pure functions. The first step of a scan allocates the results of its update, and
each later step overwrites them. Tensors that the scan was given are never written to.
"""

from typing import Any

from torch import Tensor
from torch.fx import GraphModule, Node
from torch.fx.node import map_arg

from fedlocal.runtime.tracing.graph_passes import find_aliases
from fedlocal.runtime.tracing.large_updates import BlockwiseUpdate


def enable_in_place_updates(graph: GraphModule) -> bool:
    """Let blockwise parameter updates overwrite the previous state, where that is safe.

    The graph is a step: output i is the next value of input i. If it has an update in blocks, it
    gains a last argument that switches overwriting on; see `OverwritingStep`.

    Returns:
        Whether the graph has this argument.
    """
    calls = [node for node in graph.graph.nodes if node.op == "call_module"]
    if not calls:
        return False
    inputs = graph.graph.find_nodes(op="placeholder")
    with graph.graph.inserting_after(inputs[-1]):
        in_place = graph.graph.placeholder("in_place")
    # All are found first: as an argument of one call, an input would count as read by it.
    reusable_by_call = [_find_reusable_inputs(graph, call, inputs) for call in calls]
    for call, reusable in zip(calls, reusable_by_call, strict=True):
        call.args = (*call.args, reusable, in_place)
    graph.recompile()
    return True


def _find_reusable_inputs(graph: GraphModule, call: Node, inputs: list[Node]) -> list[Node | None]:
    """Return for each result of an update the input that it may overwrite, or None."""
    blocks: Any = graph.get_submodule(str(call.target))
    reusable: list[Node | None] = [None] * len(blocks.dtypes)
    for result in call.users:
        index: Any = result.args[1]
        old = _find_state_input(result, inputs)
        if old is not None and _can_overwrite(old, call, blocks, index):
            reusable[index] = old
    return reusable


def _find_state_input(result: Node, inputs: list[Node]) -> Node | None:
    """Return the input that holds this result in the next step; None unless exactly one does."""
    outputs: Any = result.graph.output_node().args[0]
    views = find_aliases(result)
    holders = [old for old, new in zip(inputs, outputs, strict=False) if new in views]
    return holders[0] if len(holders) == 1 else None


def _can_overwrite(
    state_input: Node, call: Node, update: BlockwiseUpdate, result_index: int
) -> bool:
    """Return whether no entry of an input is read after result `result_index` has overwritten it."""
    if (
        not _is_contiguous_with_size(state_input, update.size)
        or state_input.meta["val"].dtype != update.dtypes[result_index]
    ):
        return False
    parts, vectors, numbers = call.args
    views = find_aliases(state_input)
    nodes = list(call.graph.nodes)
    # A factor of a gradient's product may be a parameter, and every block reads it.
    read: list[Node] = []
    map_arg((parts, numbers), read.append)
    read += [one for node in nodes[nodes.index(call) + 1 :] for one in node.all_input_nodes]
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
