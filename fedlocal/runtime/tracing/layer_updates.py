"""Update large layers directly from their gradients, without copying these to a flat vector.

Where activations are small, concatenating the gradients is a fifth of a GPU's memory traffic. Each
layer that is left out of the concatenation costs further kernels, so small layers stay in it.
"""

from collections.abc import Iterator
from itertools import groupby
from typing import Any

import torch
from torch.fx import GraphModule, Node
from torch.fx.node import map_arg

from fedlocal.runtime.tracing.graph_passes import (
    count_result_bytes,
    find_aliases,
    find_view_source,
    is_random_op,
)

aten = torch.ops.aten

# Entries of a layer whose copy is estimated to take as long as the launches that replace it, for
# each operation of the update.
LARGE_LAYER = 1 << 18
# Smallest share of all that a step writes from which a concatenation is worth further launches; a
# batch of clients divides them.
MIN_WRITE_SHARE = 0.1


def use_per_layer_updates(graph: GraphModule) -> None:
    """Rewrite a traced step so that its optimizer updates each large layer separately.

    This saves copying these layers' gradients into one flat vector. It applies if the flat gradient
    is used only by elementwise operations, whose final results are written to `out=` tensors.
    """
    nodes = [node for node in graph.graph.nodes if node.op == "call_function"]
    written = sum(count_result_bytes(node) for node in nodes if find_view_source(node) is None)
    for node in nodes:
        if node.target is not aten.cat.default or not _is_last_axis_concat(node):
            continue
        clients = node.meta["val"].shape[:-1].numel()
        if clients * count_result_bytes(node) >= MIN_WRITE_SHARE * written and (
            update := _find_update_nodes(node)
        ):
            _split_update_by_layer(node, update)
    graph.recompile()


def _is_last_axis_concat(node: Node) -> bool:
    """Return whether a `cat` node joins tensors of equal dtype and rank along their last axis."""
    whole = node.meta["val"]
    axis: Any = node.args[1] if len(node.args) > 1 else 0
    kinds = {(part.meta["val"].dtype, part.meta["val"].dim()) for part in node.all_input_nodes}
    return axis in (-1, whole.dim() - 1) and kinds == {(whole.dtype, whole.dim())}


def _find_update_nodes(gradient: Node) -> list[Node]:
    """Return the nodes of the elementwise optimizer update that follows a flat gradient.

    The result is [] if the update cannot be split by layer, because another kind of operation, such
    as a norm, reads the gradient or an intermediate result.
    """
    shape = gradient.meta["val"].shape
    update = [gradient]
    for node in gradient.graph.nodes:
        is_pointwise = torch.Tag.pointwise in getattr(node.target, "tags", ())
        is_elementwise = "out" in node.kwargs or (is_pointwise and not is_random_op(node))
        reads = any(one in update for one in node.all_input_nodes)
        if reads and is_elementwise and node.meta["val"].shape == shape:
            update.append(node)
    is_closed = all("out" in node.kwargs or {*node.users} <= {*update} for node in update)
    return update[1:] if is_closed else []


def _split_update_by_layer(gradient: Node, update_nodes: list[Node]) -> None:
    """Replace `update_nodes` by copies that each work on a slice of the flat parameters.

    `gradient` concatenates the layers' gradients, and `update_nodes` lists the elementwise
    optimizer operations on it. A slice is one large layer, or adjacent small layers. Without a
    large layer, nothing changes.
    """
    graph = gradient.graph
    width = _get_last_axis_size(gradient)
    parts: Any = gradient.args[0]
    # A gradient may be a view of another layer, which must be copied before it is overwritten.
    input_views = {
        view for node in graph.find_nodes(op="placeholder") for view in find_aliases(node)
    }
    min_size = LARGE_LAYER * len(update_nodes)
    is_large = [part.meta["val"].numel() >= min_size and part not in input_views for part in parts]
    if not any(is_large):
        return
    with graph.inserting_before(gradient):
        sources, sizes = zip(*_iter_layer_segments(parts, is_large), strict=True)
    pieces: dict[Node, list[Node]] = {gradient: [*sources]}

    def get_segment(node: Node, index: int) -> Node:
        if node in pieces:
            return pieces[node][index]
        if _get_last_axis_size(node) != width:
            return node
        return graph.call_function(
            aten.narrow.default, (node, -1, sum(sizes[:index]), sizes[index])
        )

    def apply_to_segment(node: Node, index: int) -> Node:
        args, kwargs = map_arg((node.args, node.kwargs), lambda one: get_segment(one, index))
        return graph.call_function(node.target, args, kwargs)  # type: ignore[arg-type]

    for node in update_nodes:
        with graph.inserting_before(node):
            pieces[node] = [apply_to_segment(node, index) for index in range(len(sizes))]
    for node in reversed([gradient, *update_nodes]):
        if isinstance(out := node.kwargs.get("out"), Node):
            node.replace_all_uses_with(out)
        graph.erase_node(node)


def _iter_layer_segments(parts: list[Node], is_large: list[bool]) -> Iterator[tuple[Node, int]]:
    """Yield (node, length of its last axis) for consecutive segments of a flat gradient.

    `parts` are the layers' gradients. A layer marked in `is_large` is a segment by itself. Adjacent
    small layers form one segment, for which nodes are added to the graph.
    """
    call = parts[0].graph.call_function
    small = [part for part, large in zip(parts, is_large, strict=True) if not large]
    joined = call(aten.cat.default, (small, -1)) if small else None
    start = 0
    for large, pairs in groupby(zip(parts, is_large, strict=True), lambda pair: pair[1]):
        run = [(part, _get_last_axis_size(part)) for part, _ in pairs]
        if large:
            yield from run
        else:
            size = sum(width for _, width in run)
            yield call(aten.narrow.default, (joined, -1, start, size)), size
            start += size


def _get_last_axis_size(node: Node) -> int:
    """Return the length of the last axis; 1 for a scalar."""
    shape = node.meta["val"].shape
    return shape[-1] if shape else 1
