"""Draw the communication graphs of decentralized runs."""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.config.errors import format_error_line
from fedlocal.report.runs import Group
from fedlocal.slots.mixing import Graph, as_graph, describe

# A drawing with more nodes is unreadable.
MAX_NODES = 100


class GraphLayout(NamedTuple):
    """The layout of a communication graph for drawing, with its nodes on a circle.

    Attributes:
        title: Name of the graph, its spectral gap and its degrees.
        nodes: Positions of the n nodes, [n, 2].
        links: Sender and receiver of the L links of any round, [L, 2]; in an undirected graph each
            pair once.
        directed: Whether some link goes one way only.
        auxiliary_count: Number of nodes, the last ones, that are not clients.
        note: Caption on the rounds whose links are shown; "" for a static graph.
        groups: Labels of the groups that use the graph.
    """

    title: str
    nodes: NDArray[np.float64]
    links: NDArray[np.int64]
    directed: bool
    auxiliary_count: int
    note: str
    groups: list[str]


class CommunicationGraphs(NamedTuple):
    """The communication graphs that a report's decentralized runs used.

    Attributes:
        layouts: Layouts of the distinct graphs.
        errors: Reasons why a group's graph could not be built, by the group's label.
    """

    layouts: list[GraphLayout]
    errors: dict[str, str]


def rebuild_communication_graphs(groups: list[Group]) -> CommunicationGraphs:
    """Rebuild the communication graphs of the decentralized groups from their configurations."""
    labels_by_graph: dict[tuple[Graph, int, int], list[str]] = {}
    errors: dict[str, str] = {}
    for group in groups:
        config = group.runs[0].summary.get("config", {})
        strategy = config.get("strategy")
        if not isinstance(strategy, dict) or "graph" not in strategy:
            continue
        try:
            # Build only the graph: instantiating the strategy could run an untrusted folder's code.
            graph = as_graph(strategy["graph"])
            auxiliary = strategy.get("auxiliary", 0)
            nodes = config["K"] + auxiliary
            _check_node_count(graph, nodes)
        except Exception as error:
            # A matrix's file may be missing.
            errors[group.label] = format_error_line(error)
            continue
        labels_by_graph.setdefault((graph, nodes, auxiliary), []).append(group.label)
    return CommunicationGraphs(
        [_lay_out_graph(*key, labels) for key, labels in labels_by_graph.items()], errors
    )


def _check_node_count(graph: Graph, node_count: int) -> None:
    """Raise ValueError if `node_count` exceeds `MAX_NODES` or does not fit the graph."""
    if node_count > MAX_NODES:
        raise ValueError(f"it has {node_count} nodes, and at most {MAX_NODES} are drawn")
    # Refuses a graph that does not have this number of nodes: its file may have changed.
    graph.matrix(0, node_count)


def _lay_out_graph(
    graph: Graph, node_count: int, auxiliary_count: int, group_labels: list[str]
) -> GraphLayout:
    """Place a communication graph's nodes on a circle, and collect the links of all its rounds.

    Args:
        graph: The graph, whose links may change from round to round.
        node_count: Total number of nodes.
        auxiliary_count: Number of nodes, the last ones, that are not clients.
        group_labels: Labels of the groups of runs that use the graph.
    """
    round_links = [graph.links(t, node_count) for t in range(graph.rounds(node_count))]
    links = np.any(round_links, axis=0)
    directed = bool((links != links.T).any())
    pairs = np.argwhere(links if directed else np.triu(links))
    # From the top, clockwise.
    angles = np.pi / 2 - 2 * np.pi * np.arange(node_count) / node_count
    positions = np.stack([np.cos(angles), np.sin(angles)], axis=1)
    return GraphLayout(
        describe(graph, node_count),
        positions,
        pairs,
        directed,
        auxiliary_count,
        f"The links of all {len(round_links)} rounds together" if len(round_links) > 1 else "",
        group_labels,
    )
