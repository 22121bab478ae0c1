"""Equal operations on the parts of a small vector, as one operation on the whole vector.

A step copies each running statistic out of the vector of buffers, and converts each counter to an
integer and back. For ResNet-18 with batch normalization these are 120 of a GPU's 270 kernels.
"""

from collections import defaultdict
from collections.abc import Hashable
from operator import getitem
from typing import Any

import torch
from torch.fx import GraphModule, Node

from fedlocal.runtime.tracing.graph_passes import (
    has_in_place_ops,
    is_random_op,
    remove_dead_code,
    run_on_fake_tensors,
)
from fedlocal.utils.torch_private import TO_COPY

aten = torch.ops.aten

# Entries of the longest vector for which computing all parts costs less than a kernel's launch.
MAX_VECTOR_LENGTH = 1 << 18
_RESHAPES = (aten.view.default, aten.reshape.default)
_SHAPE_AGNOSTIC_FORMATS = (None, torch.preserve_format, torch.contiguous_format)


def hoist_ops_before_splits(graph: GraphModule) -> None:
    """Apply an elementwise operation once before a vector is split, not to each piece afterward.

    This graph pass saves kernel launches where several pieces of a short vector get the same
    operation. Results are bit-identical. A graph with in-place operations is left unchanged.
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
