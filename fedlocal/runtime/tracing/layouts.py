"""Graph passes on memory layouts: faster layouts of images, and those that kernels rely on.

torch checks a tensor's strides before it calls such a kernel, and a trace has only the call. Given
another layout, attention and oneDNN's LSTM read the wrong memory without an error.
"""

from collections.abc import Callable
from copy import deepcopy
from typing import Any, cast

import torch
from torch import Tensor
from torch.fx import GraphModule, Node

from fedlocal.data.lazy.inputs import READ_EXAMPLES
from fedlocal.data.windows.lazy_windows import READ_WINDOWS
from fedlocal.runtime.tracing.graph_passes import (
    aten,
    depends_on_strides,
    find_running_stat_nodes,
    get_convolution_groups,
    has_in_place_ops,
    is_multiply_by_one,
    remove_dead_code,
)
from fedlocal.utils.torch_private import UNSAFE_VIEW

# Parts of the names of kernels that need contiguous tensors, or only a last axis without gaps.
_CONTIGUOUS_KERNELS = (
    "rnn_layer",
    "run_lstm",
    "nll_loss2d",
    "pdist",
    "cdist",
    "weight_norm",
    "pool3d",
)
_DENSE_ROW_KERNELS = ("scaled_dot_product", "view_as_complex")
# These factorize the transpose of a contiguous matrix, and their traced gradients rely on that.
_DETERMINANTS = ("linalg_det", "linalg_slogdet")

# Operations that read the rows of their second argument from files.
HOST_READS = (READ_WINDOWS, READ_EXAMPLES)

# Weights of a kernel from which oneDNN is faster in the default layout, despite the copies: in the
# gradient by the images, and from this many input channels also in the convolution itself.
_LARGE_KERNEL = 25
_MANY_CHANNELS = 32
# With channels last, fewer input channels than this and a strided 1x1 kernel, oneDNN's gradient by
# the weight writes past its buffer: https://github.com/uxlfoundation/oneDNN/issues/6035
_SAFE_CHANNELS = 16

# Positions of the image arguments of each pooling operator.
POOLINGS = {
    aten.max_pool2d_with_indices.default: (0,),
    aten.max_pool2d_with_indices_backward.default: (0, 1, 7),
}
RESHAPES = {aten.view.default, aten.reshape.default, UNSAFE_VIEW, aten.clone.default}


def optimize_cpu_layouts(graph: GraphModule) -> None:
    """Switch a graph's images to channels-last for speed on a CPU, and drop needless copies.

    That layout is ten times as fast for pooling and for the grouped convolutions by which vmap
    batches clients. The graph is left unchanged if it has in-place operations, depends on strides,
    or has a group norm. Group norm loses precision in channels-last, and converting around it costs
    more than the convolutions save.
    """
    has_group_norm = any(
        node.target is aten.native_group_norm.default for node in graph.graph.nodes
    )
    if has_in_place_ops(graph) or depends_on_strides(graph) or has_group_norm:
        return
    grouped = _has_grouped_convolutions(graph)
    statistics = find_running_stat_nodes(graph)
    if grouped:
        merge_client_poolings(graph, torch.channels_last)
    for node in list(graph.graph.nodes):
        # A view for one layout may need a copy in another.
        if node.target in (aten.view.default, UNSAFE_VIEW):
            node.target = aten.reshape.default
        elif get_convolution_groups(node) is not None:
            _set_convolution_layout(node)
        elif node.target in POOLINGS and not grouped:
            _convert_input_layouts(node, POOLINGS[node.target], torch.channels_last)
        elif node not in statistics and (
            _is_same_dtype_multiply_by_one(node) or (grouped and node.target is aten.clone.default)
        ):
            node.replace_all_uses_with(node.all_input_nodes[0])
    remove_dead_code(graph)


def use_channels_last(graph: GraphModule) -> None:
    """Make the images and weights of a graph's convolutions channels-last, before it is compiled.

    A GPU's tensor cores need that layout, so cuDNN would convert all of them at every call. The
    compiler joins these conversions with the operations before them.
    """
    convolutions = [node for node in graph.graph.nodes if get_convolution_groups(node)]
    if not convolutions or has_in_place_ops(graph) or depends_on_strides(graph):
        return
    enforce_kernel_input_strides(graph)
    for node in convolutions:
        positions = (0, 1) if node.target is aten.convolution.default else (0, 1, 2)
        _convert_input_layouts(node, positions, torch.channels_last)
    for node in graph.graph.nodes:
        if node.target in (aten.view.default, UNSAFE_VIEW):
            node.target = aten.reshape.default
    graph.recompile()


def remove_convolution_copies(graph: GraphModule) -> None:
    """Remove the image copies that vmap puts between grouped convolutions and poolings."""
    if has_in_place_ops(graph) or depends_on_strides(graph) or not _has_grouped_convolutions(graph):
        return
    merge_client_poolings(graph, torch.contiguous_format)
    for node in list(graph.graph.nodes):
        if node.target in (aten.view.default, UNSAFE_VIEW):
            node.target = aten.reshape.default
        elif node.target is aten.clone.default and node.meta["val"].dim() == 5:
            node.replace_all_uses_with(node.all_input_nodes[0])
    remove_dead_code(graph)


def _has_grouped_convolutions(graph: GraphModule) -> bool:
    return any((get_convolution_groups(node) or 1) > 1 for node in graph.graph.nodes)


def _set_convolution_layout(node: Node) -> None:
    """Insert memory format conversions around a forward or backward convolution node.

    The input images become channels-last. Where that format is slow or unsafe on a CPU, they become
    contiguous instead, and the output images are converted to channels-last.
    """
    is_forward = node.target is aten.convolution.default
    positions = (0,) if is_forward else (0, 1)
    if not _should_avoid_channels_last(node):
        return _convert_input_layouts(node, positions, torch.channels_last)
    _convert_input_layouts(node, positions, torch.contiguous_format)
    for images in [node] if is_forward else [one for one in node.users if one.args[1] == 0]:
        readers = {*images.users}
        converted = _insert_memory_format_conversion(images, torch.channels_last, images.next)
        images.replace_all_uses_with(converted, readers.__contains__)


def _should_avoid_channels_last(node: Node) -> bool:
    """Return whether a forward or backward 2D convolution should avoid channels-last on a CPU.

    In that format, oneDNN is slower for large kernels, and overruns a buffer in the gradient of a
    strided 1x1 kernel with few input channels.
    """
    arguments: Any = node.args
    is_forward = node.target is aten.convolution.default
    weight, _, stride, _, _, transposed, _, groups = (
        arguments[1:] if is_forward else arguments[2:-1]
    )
    shape = weight.meta["val"].shape
    if len(shape) != 4:
        return False
    if shape[2:] == (1, 1) and max(stride) > 1:
        return not is_forward and shape[1] < _SAFE_CHANNELS
    is_large = groups == 1 and not transposed and shape[2:].numel() >= _LARGE_KERNEL
    return is_large and (shape[1] >= _MANY_CHANNELS if is_forward else arguments[-1][0])


def _convert_input_layouts(
    node: Node, positions: tuple[int, ...], layout: torch.memory_format
) -> None:
    """Insert conversions of a node's 4D arguments at `positions` to the memory format `layout`.

    A conversion that was already inserted for another node is reused.
    """
    for position in positions:
        images = node.args[position]
        if isinstance(images, Node) and images.meta["val"].dim() == 4:
            copies = (one for one in images.users if one.meta.get("layout") == layout)
            node.update_arg(
                position,
                next(copies, None) or _insert_memory_format_conversion(images, layout, node),
            )


def _insert_memory_format_conversion(
    images: Node, layout: torch.memory_format, before: Node
) -> Node:
    """Insert and return a node that converts `images` to a memory format, ahead of `before`."""
    # Images of one channel are in both layouts, and only a copy is marked as one of them.
    function = aten.clone.default if images.meta["val"].shape[1] == 1 else aten.contiguous.default
    with images.graph.inserting_before(before):
        converted = images.graph.call_function(function, (images,), {"memory_format": layout})
    converted.meta.update(val=images.meta["val"], layout=layout)
    return converted


def _is_same_dtype_multiply_by_one(node: Node) -> bool:
    """Return whether a node only copies its input, by multiplying it by one in the same dtype."""
    return (
        is_multiply_by_one(node)
        and node.meta["val"].dtype == node.all_input_nodes[0].meta["val"].dtype
    )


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
                # [K, B, C, H, W] becomes [B, K * C, H, W].
                clients, size, channels, *area = source.meta["val"].shape
                rows = _add_node(aten.permute.default, source, [1, 0, 2, 3, 4])
                merged = _add_node(aten.reshape.default, rows, [size, clients * channels, *area])
                node.update_arg(
                    position, _add_node(aten.contiguous.default, merged, memory_format=layout)
                )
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


def enforce_kernel_input_strides(graph: GraphModule) -> None:
    """Insert nodes that restore the traced strides of the inputs of layout-sensitive kernels.

    This pass must precede the passes that change the memory layout of images.
    """
    nodes = [node for node in graph.graph.nodes if node.op == "call_function"]
    has_images = any(get_convolution_groups(node) or node.target in POOLINGS for node in nodes)
    if not has_images or has_in_place_ops(graph) or depends_on_strides(graph):
        return
    for node in nodes:
        for source in node.all_input_nodes:
            if (restore := _choose_layout_restorer(node, source.meta.get("val"))) is not None:
                with graph.graph.inserting_before(node):
                    pinned = graph.graph.call_function(restore, (source,))
                pinned.meta["val"] = source.meta["val"]
                node.replace_input_with(source, pinned)
    graph.recompile()


def _choose_layout_restorer(
    node: Node, traced_input: Tensor | None
) -> Callable[[Tensor], Tensor] | None:
    """Choose a function that converts an input of `node` to the strides that its kernel expects.

    `traced_input` is that input as it was during tracing, before graph passes changed its layout.
    The result is None if no conversion is needed.
    """
    if traced_input is None or traced_input.dim() == 0:
        return None
    name = str(node.target)
    if any(part in name for part in _DETERMINANTS):
        return aten.contiguous.default if traced_input.is_contiguous() else _to_column_major
    if any(part in name for part in _CONTIGUOUS_KERNELS) and traced_input.is_contiguous():
        return _to_default_strides
    if any(part in name for part in _DENSE_ROW_KERNELS) and traced_input.stride(-1) == 1:
        return _to_contiguous_rows
    return None


def _to_default_strides(tensor: Tensor) -> Tensor:
    """Return the tensor with default contiguous strides."""
    # Images of one channel count as contiguous even with the strides of channels last.
    return tensor.contiguous().view(-1).view(tensor.shape)


def _to_contiguous_rows(tensor: Tensor) -> Tensor:
    """Return the tensor with stride 1 on its last axis."""
    return tensor if tensor.stride(-1) == 1 else tensor.contiguous()


def _to_column_major(tensor: Tensor) -> Tensor:
    """Return the matrices in column-major layout."""
    return tensor.mT.contiguous().mT


def keep_lstm_workspaces(graph: GraphModule) -> None:
    """Make a graph's oneDNN LSTM nodes return the workspace that their backward pass needs.

    The workspace, the kernel's fourth result, holds intermediate values and is produced only in
    grad mode. Nodes whose workspace is read are therefore changed to run in that mode.
    """
    layers = graph.graph.find_nodes(op="call_function", target=aten.mkldnn_rnn_layer.default)
    for node in layers:
        if any(user.args[1] == 3 for user in node.users):
            node.target = _run_lstm_with_workspace
    if layers:
        graph.recompile()


def _run_lstm_with_workspace(*arguments: Any) -> tuple[Tensor, ...]:
    """Call oneDNN's LSTM layer in grad mode, so that it also returns its backward workspace."""
    with torch.enable_grad():
        return aten.mkldnn_rnn_layer.default(*arguments)


def insert_index_after_file_reads(graph: GraphModule) -> GraphModule:
    """Return a graph in which each batch read from a file passes through a no-op `batch[arange]`.

    Batches of in-memory data are selected by indexing, and torch's compiler sums an indexed batch
    in a different order than a contiguous one. The no-op index makes file-backed data, such as
    token windows, give bit-identical results. `graph` itself is not modified.
    """
    if not any(node.target in HOST_READS for node in graph.graph.nodes):
        return graph
    copy = GraphModule(graph, deepcopy(graph.graph))
    nodes = copy.graph
    for read in [node for node in nodes.nodes if node.target in HOST_READS]:
        batch = read.meta["val"]
        name = f"_places_{read.name}"
        lead = cast(Node, read.args[1]).meta["val"].shape
        copy.register_buffer(name, torch.arange(lead.numel(), device=batch.device).view(lead))
        flat = [-1, *batch.shape[len(lead) :]]
        with nodes.inserting_before(read):
            windows = nodes.node_copy(read)
            rows = nodes.call_function(aten.reshape.default, (windows, flat))
            indexed = nodes.call_function(aten.index.Tensor, (rows, [nodes.get_attr(name)]))
        indexed.meta["val"] = batch
        read.replace_all_uses_with(indexed)
        nodes.erase_node(read)
    copy.recompile()
    return copy
