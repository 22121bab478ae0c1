"""Reads of token windows and of streamed examples in a graph that is to be compiled."""

from copy import deepcopy
from typing import cast

import torch
from torch.fx import GraphModule, Node

from fedlocal.data.lazy.inputs import READ_EXAMPLES
from fedlocal.data.windows.window_table import READ_WINDOWS

aten = torch.ops.aten

# Operations that read the rows of their second argument from files.
HOST_READS = (READ_WINDOWS, READ_EXAMPLES)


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
