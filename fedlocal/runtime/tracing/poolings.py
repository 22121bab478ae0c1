"""Pool the images of many clients at once, in the memory layout of their convolutions."""

from typing import Any

import torch
from torch import Tensor
from torch.fx import GraphModule, Node

from fedlocal.utils.torch_private import UNSAFE_VIEW

aten = torch.ops.aten

# Positions of the image arguments of each pooling operator.
POOLINGS = {
    aten.max_pool2d_with_indices.default: (0,),
    aten.max_pool2d_with_indices_backward.default: (0, 1, 7),
}
RESHAPES = {aten.view.default, aten.reshape.default, UNSAFE_VIEW, aten.clone.default}


def merge_client_poolings(graph: GraphModule, layout: torch.memory_format) -> None:
    """Pool the images of K clients as [B, K C, H, W] instead of [K B, C, H, W].

    The grouped convolutions around a pooling have the first form, so nothing is copied between
    them if they have the same `layout`. Results are bit-identical.
    """
    for node in list(graph.graph.nodes):
        positions = POOLINGS.get(node.target, ())
        by_client = [_find_per_client_images(node.args[position]) for position in positions]
        sources = [source for source in by_client if source is not None]
        leading_shapes = {source.meta["val"].shape[:2] for source in sources}
        if len(leading_shapes) != 1 or len(sources) < len(positions):
            continue
        with graph.graph.inserting_before(node):
            for position, source in zip(positions, sources, strict=True):
                node.update_arg(position, _merge_clients(source, layout))
        for pooled in [node] if "val" in node.meta else list(node.users):
            _unmerge_clients(pooled, *leading_shapes)


def _find_per_client_images(node: Any) -> Node | None:
    """Return the node [K, B, C, H, W] that was reshaped to this node [K B, C, H, W], or None."""
    image_shape = node.meta["val"].shape[1:]
    while node.target in RESHAPES:
        node = node.all_input_nodes[0]
        if node.meta["val"].dim() == 5 and node.meta["val"].shape[2:] == image_shape:
            return node
    return None


def _merge_clients(images: Node, layout: torch.memory_format) -> Node:
    """Return a node with the images [K, B, C, H, W] as [B, K C, H, W]."""
    clients, size, channels, *area = images.meta["val"].shape
    rows = _add_node(aten.permute.default, images, [1, 0, 2, 3, 4])
    merged = _add_node(aten.reshape.default, rows, [size, clients * channels, *area])
    return _add_node(aten.contiguous.default, merged, memory_format=layout)


def _unmerge_clients(pooled: Node, leading_shape: torch.Size) -> None:
    """Reshape pooled images [B, K C, H, W] back to [K B, C, H, W] for the node's users."""
    before = pooled.meta["val"]
    clients, size = leading_shape
    channels, *area = before.shape[1:]
    pooled.meta["val"] = before.new_empty(size, clients * channels, *area)
    with pooled.graph.inserting_before(pooled.next):
        rows = _add_node(aten.reshape.default, pooled, [size, clients, channels, *area])
        by_client = _add_node(aten.permute.default, rows, [1, 0, 2, 3, 4])
        flat = _add_node(aten.reshape.default, by_client, list(before.shape))
    pooled.replace_all_uses_with(flat, lambda user: user is not rows)
    for user in list(flat.users):
        if user.target in RESHAPES and user.meta["val"].shape == by_client.meta["val"].shape:
            user.replace_all_uses_with(by_client)


def _add_node(function: Any, source: Node, *args: Any, **kwargs: Any) -> Node:
    """Add and return a node for `function(source, ...)`, with its inferred result as metadata."""
    node = source.graph.call_function(function, (source, *args), kwargs)
    value: Tensor = function(source.meta["val"], *args, **kwargs)
    node.meta["val"] = value
    return node
