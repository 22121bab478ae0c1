"""Apply elementwise operations to the parts of a concatenation, such as per-layer gradients."""

from itertools import accumulate
from typing import Any

import torch
from torch.fx import GraphModule, Node

from fedlocal.runtime.tracing.graph_passes import has_in_place_ops, remove_dead_code

aten = torch.ops.aten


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
