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
    """Rewrite vmapped max pooling to stack clients along the channel axis, not the batch axis.

    For K clients with batch size B, images are pooled as [B, K * C, H, W] instead of
    [K * B, C, H, W]. The surrounding grouped convolutions use the new shape too, so nothing is
    copied if their memory format is `layout`. Results are bit-identical.
    """
    for node in list(graph.graph.nodes):
        positions = POOLINGS.get(node.target, ())
        by_client = [_find_source_with_client_axis(node.args[position]) for position in positions]
        sources = [source for source in by_client if source is not None]
        leading_shapes = {source.meta["val"].shape[:2] for source in sources}
        if len(leading_shapes) != 1 or len(sources) < len(positions):
            continue
        with graph.graph.inserting_before(node):
            for position, source in zip(positions, sources, strict=True):
                node.update_arg(position, _fold_clients_into_channels(source, layout))
        for pooled in [node] if "val" in node.meta else list(node.users):
            _move_clients_to_batch_axis(pooled, *leading_shapes)


def _find_source_with_client_axis(node: Any) -> Node | None:
    """Follow reshapes back from a node of images to the node that has a separate client axis.

    For K clients, `node` is [K * B, C, H, W] and the result is [K, B, C, H, W], or None if there is
    no such node.
    """
    image_shape = node.meta["val"].shape[1:]
    while node.target in RESHAPES:
        node = node.all_input_nodes[0]
        if node.meta["val"].dim() == 5 and node.meta["val"].shape[2:] == image_shape:
            return node
    return None


def _fold_clients_into_channels(images: Node, layout: torch.memory_format) -> Node:
    """Add nodes that fold the client axis of images into the channel axis; return the last node.

    Images [K, B, C, H, W] of K clients become [B, K * C, H, W], in the memory format `layout`.
    """
    clients, size, channels, *area = images.meta["val"].shape
    rows = _add_node(aten.permute.default, images, [1, 0, 2, 3, 4])
    merged = _add_node(aten.reshape.default, rows, [size, clients * channels, *area])
    return _add_node(aten.contiguous.default, merged, memory_format=layout)


def _move_clients_to_batch_axis(pooled: Node, leading_shape: torch.Size) -> None:
    """Insert nodes after a pooling that move the clients from the channel to the batch axis.

    Nodes that read `pooled` [B, K * C, H, W] then get [K * B, C, H, W]. `leading_shape` is (K, B),
    the number of clients and their batch size.
    """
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
