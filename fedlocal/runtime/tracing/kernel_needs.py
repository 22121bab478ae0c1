"""Graph passes for kernels that rely on conditions which a trace does not record.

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
    POOLINGS,
    depends_on_strides,
    get_convolution_groups,
    has_in_place_ops,
)

aten = torch.ops.aten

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
    if not _find_file_reads(graph):
        return graph
    copy = GraphModule(graph, deepcopy(graph.graph))
    nodes = copy.graph
    for read in _find_file_reads(copy):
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


def _find_file_reads(graph: GraphModule) -> list[Node]:
    """Return the nodes that read token windows or examples from files."""
    return [node for node in graph.graph.nodes if node.target in HOST_READS]
