"""Reads of token windows in a graph that is to be compiled."""

from copy import deepcopy

import torch
from torch.fx import GraphModule, Node

from fedlocal.data.windows.window_table import READ_WINDOWS

aten = torch.ops.aten


def with_indexed_windows(graph: GraphModule) -> GraphModule:
    """Return a copy in which each batch is indexed out of the windows that were read for it.

    The compiler orders the sums over an indexed batch differently from those over a contiguous one.
    With the index, windows of a file give the same bits as the same windows in memory.
    """
    if not _reads(graph):
        return graph
    copy = GraphModule(graph, deepcopy(graph.graph))
    nodes = copy.graph
    for read in _reads(copy):
        batch, name = read.meta["val"], f"_places_{read.name}"
        places = torch.arange(batch.shape[:-1].numel(), device=batch.device)
        copy.register_buffer(name, places.view(batch.shape[:-1]))
        with nodes.inserting_before(read):
            windows = nodes.node_copy(read)
            rows = nodes.call_function(aten.reshape.default, (windows, [-1, batch.shape[-1]]))
            indexed = nodes.call_function(aten.index.Tensor, (rows, [nodes.get_attr(name)]))
        indexed.meta["val"] = batch
        read.replace_all_uses_with(indexed)
        nodes.erase_node(read)
    copy.recompile()
    return copy


def _reads(graph: GraphModule) -> list[Node]:
    return [*graph.graph.find_nodes(op="call_function", target=READ_WINDOWS)]
