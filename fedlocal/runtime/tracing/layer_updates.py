"""Graph passes on the parts of a flat vector: its layers, its slices and their concatenation."""

from collections import defaultdict
from collections.abc import Hashable, Iterator
from itertools import accumulate, groupby
from operator import getitem
from typing import Any

import torch
from torch.fx import GraphModule, Node
from torch.fx.node import map_arg

from fedlocal.runtime.tracing.graph_passes import (
    count_result_bytes,
    find_aliases,
    find_view_source,
    has_in_place_ops,
    is_random_op,
    remove_dead_code,
    run_on_fake_tensors,
)
from fedlocal.utils.torch_private import TO_COPY

aten = torch.ops.aten

# Entries of a layer whose copy is estimated to take as long as the launches that replace it, for
# each operation of the update.
LARGE_LAYER = 1 << 18
# Smallest share of all that a step writes from which a concatenation is worth further launches; a
# batch of clients divides them.
MIN_WRITE_SHARE = 0.1

# Entries of the longest vector for which computing all parts costs less than a kernel's launch.
MAX_VECTOR_LENGTH = 1 << 18
_RESHAPES = (aten.view.default, aten.reshape.default)
_SHAPE_AGNOSTIC_FORMATS = (None, torch.preserve_format, torch.contiguous_format)


def use_per_layer_updates(graph: GraphModule) -> None:
    """Rewrite a traced step so that its optimizer updates each large layer separately.

    This saves copying these layers' gradients into one flat vector. It applies if the flat gradient
    is used only by elementwise operations, whose final results are written to `out=` tensors.

    Where activations are small, the concatenation is a fifth of a GPU's memory traffic. Each layer
    that is left out of it costs further kernels, so small layers stay in it.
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


def hoist_ops_before_splits(graph: GraphModule) -> None:
    """Apply an elementwise operation once before a vector is split, not to each piece afterward.

    This graph pass saves kernel launches where several pieces of a short vector get the same
    operation. Results are bit-identical. A graph with in-place operations is left unchanged.

    A step copies each running statistic out of the vector of buffers, and converts each counter to
    an integer and back. For ResNet-18 with batch normalization these are 120 of 270 GPU kernels.
    """
    if has_in_place_ops(graph):
        return
    waiting = graph.graph.find_nodes(op="call_function", target=aten.split_with_sizes.default)
    while waiting:
        split = waiting.pop()
        vector = split.all_input_nodes[0].meta["val"]
        if vector.dim() == 1 and len(vector) <= MAX_VECTOR_LENGTH:
            waiting += [
                _hoist_op_before_split(split, readers)
                for readers in _group_split_outputs_by_op(split)
                if len(readers) > 1
            ]
    remove_dead_code(graph)


def _group_split_outputs_by_op(split: Node) -> list[dict[Node, Node]]:
    """Group the outputs of a split node by the unary elementwise operation applied to them.

    Each group maps output nodes to the nodes that apply the operation, possibly after reshapes.
    Outputs with any other use are left out.
    """
    groups: dict[Hashable, dict[Node, Node]] = defaultdict(dict)
    for part in split.users:
        # With a second reader the order would matter: batch normalization changes its statistics.
        node = part
        while len(node.users) == 1 and (node := next(iter(node.users))).target in _RESHAPES:
            pass
        is_elementwise = torch.Tag.pointwise in getattr(node.target, "tags", ())
        is_unary = node.all_input_nodes == [*node.args[:1]] and not is_random_op(node)
        # A memory format, such as channels last, may need the part's dimensions.
        is_plain = (
            node.kwargs.get("memory_format") in _SHAPE_AGNOSTIC_FORMATS and "val" in node.meta
        )
        if is_unary and is_plain and (is_elementwise or node.target is TO_COPY):
            groups[node.target, repr((node.args[1:], node.kwargs))][part] = node
    return [*groups.values()]


def _hoist_op_before_split(split: Node, op_by_split_output: dict[Node, Node]) -> Node:
    """Rewrite `op(split(v)[i])` as `split(op(v))[i]`, and return the new split node.

    `op_by_split_output` maps outputs of `split` to the nodes that apply the same elementwise `op`
    to them.
    """

    def call(target: Any, *args: Any, **kwargs: Any) -> Node:
        node = split.graph.call_function(target, args, kwargs)
        node.meta["val"] = run_on_fake_tensors(target, node)
        return node

    first = next(iter(op_by_split_output.values()))
    with split.graph.inserting_before(split):
        whole = call(first.target, split.args[0], *first.args[1:], **first.kwargs)
        parts = call(split.target, whole, *split.args[1:])
        for part, reader in op_by_split_output.items():
            result = call(getitem, parts, part.args[1])
            reader.replace_all_uses_with(call(aten.view.default, result, reader.meta["val"].shape))
    return parts


def hoist_ops_before_concats(graph: GraphModule) -> None:
    """Rewrite `op(cat(parts, 1))` as `cat([op(part), ...], 1)` for elementwise operations.

    The parts are typically per-layer gradients, and a compiler can then fuse each layer's update
    with its gradient. Results are bit-identical. A graph with in-place operations is not changed.
    """
    if has_in_place_ops(graph):
        return
    for node in list(graph.graph.nodes):
        sizes = _find_concat_operand_widths(node)
        if sizes is None:
            continue
        with graph.graph.inserting_before(node):
            arguments = [_split_operand_by_columns(arg, sizes) for arg in node.args]
            part_args = zip(*arguments, strict=True)
            parts = [
                graph.graph.call_function(node.target, args, node.kwargs) for args in part_args
            ]
            whole = graph.graph.call_function(aten.cat.default, (parts, 1))
        for part, size in zip(parts, sizes, strict=True):
            part.meta["val"] = node.meta["val"][:, :size]
        whole.meta["val"] = node.meta["val"]
        node.replace_all_uses_with(whole)
    remove_dead_code(graph)


def _find_concat_operand_widths(node: Node) -> list[int] | None:
    """For an elementwise operation on `cat(parts, 1)`, return each part's number of columns.

    Returns None for any other node, and if the operands cannot be split in the same way.
    """
    if torch.Tag.pointwise not in getattr(node.target, "tags", ()):
        return None
    shape = node.meta["val"].shape
    inputs = [used.meta["val"].shape for used in node.all_input_nodes]
    if len(shape) != 2 or any(s != shape and (s[-1:] or (1,)) != (1,) for s in inputs):
        return None
    concats = [
        used
        for used in node.all_input_nodes
        if _is_column_concat(used) and used.meta["val"].shape == shape
    ]
    return (
        [part.meta["val"].shape[1] for part in _get_concat_inputs(concats[0])] if concats else None
    )


def _is_column_concat(node: Node) -> bool:
    """Return whether a graph node concatenates tensors along dimension 1."""
    return node.target is aten.cat.default and node.args[1:] == (1,)


def _get_concat_inputs(node: Node) -> list[Node]:
    """Return the inputs of a concatenation."""
    return list(node.args[0])  # type: ignore[call-overload]


def _split_operand_by_columns(argument: Any, sizes: list[int]) -> list[Any]:
    """Split an elementwise operation's operand into column blocks of these sizes.

    Slice nodes are added to the graph as needed. A scalar or broadcast operand is repeated for each
    block instead.
    """
    if not isinstance(argument, Node) or argument.meta["val"].shape[-1:] != (sum(sizes),):
        return [argument] * len(sizes)
    if (
        _is_column_concat(argument)
        and [part.meta["val"].shape[1] for part in _get_concat_inputs(argument)] == sizes
    ):
        return _get_concat_inputs(argument)
    ends = accumulate(sizes)
    add_node = argument.graph.call_function
    return [
        add_node(aten.slice.Tensor, (argument, 1, end - size, end))
        for end, size in zip(ends, sizes, strict=True)
    ]
