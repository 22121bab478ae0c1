"""Charts of the communication graphs of decentralized runs."""

import numpy as np

from fedlocal.config.errors import format_error_line
from fedlocal.report.selection.groups import Group
from fedlocal.report.webpage.charts import Chart, build_trace
from fedlocal.slots.mixing import Graph, as_graph, describe

# More nodes, arrowheads or labels than these are unreadable.
MAX_NODES = 100
MAX_ARROWHEADS = 300
MAX_NODE_LABELS = 60
SPECTRAL_GAP_NOTE = (
    "The spectral gap is the fraction of the nodes' disagreement that one gossip round"
    " removes: 1 means all of it, 0 means none."
)


def build_graph_charts(groups: list[Group], labels: list[str]) -> tuple[list[Chart], list[str]]:
    """Return a chart of each distinct graph, and notes on those that cannot be built again."""
    labels_by_graph = dict[tuple[Graph, int, int], list[str]]()
    notes = list[str]()
    for group, label in zip(groups, labels, strict=True):
        config = group.runs[0].summary.get("config", {})
        strategy = config.get("strategy")
        if not isinstance(strategy, dict) or "graph" not in strategy:
            continue
        try:
            # Build only the graph: instantiating the strategy could run an untrusted folder's code.
            graph = as_graph(strategy["graph"])
            count = config["K"] + strategy.get("auxiliary", 0)
            if count > MAX_NODES:
                raise ValueError(f"it has {count} nodes, and at most {MAX_NODES} are drawn")
            # The file of a matrix may be missing, or have another size by now.
            graph.matrix(0, count)
        except Exception as error:
            notes.append(f"the graph of {label} is not drawn: {format_error_line(error)}")
        else:
            labels_by_graph.setdefault((graph, count, config["K"]), []).append(label)
    return [_build_chart(*key, users) for key, users in labels_by_graph.items()], notes


def _build_chart(graph: Graph, count: int, clients: int, labels: list[str]) -> Chart:
    """Draw the links of all rounds between `count` nodes on a circle; the first are clients."""
    rounds = [graph.links(index, count) for index in range(graph.rounds(count))]
    links = np.any(rounds, axis=0)
    is_directed = bool((links != links.T).any())
    # From the top, clockwise.
    angles = 2 * np.pi * np.arange(count) / count
    nodes = np.stack([np.sin(angles), np.cos(angles)], axis=1)
    drawn = links if is_directed else np.triu(links)
    senders, receivers = (nodes[ends] for ends in np.nonzero(drawn))
    # A nan point separates the line segments of one trace.
    lines = np.stack([senders, receivers, np.full_like(senders, np.nan)], axis=1).reshape(-1, 2)
    has_many_links = len(senders) > MAX_ARROWHEADS
    style = {"color": "#8b949e", "width": 0.5 if has_many_links else 1.3}
    data = [build_trace(*lines.T, mode="lines", line=style, hoverinfo="skip")]
    if is_directed and not has_many_links:
        # Plotly counts a marker's angle from the top, clockwise.
        angle = np.degrees(np.arctan2(*(receivers - senders).T)).round(2)
        heads = {"symbol": "arrow", "size": 9, "angle": angle, "color": "#59636e"}
        positions = senders + 0.8 * (receivers - senders)
        data.append(build_trace(*positions.T, mode="markers", marker=heads, hoverinfo="skip"))
    has_labels = count <= MAX_NODE_LABELS
    colors = ["#1f77b4"] * clients + ["#d62728"] * (count - clients)
    data.append(
        build_trace(
            *nodes.T,
            mode="markers+text" if has_labels else "markers",
            text=[str(n) if n < clients else f"z{n - clients + 1}" for n in range(count)],
            textfont={"color": "#fff", "size": 11},
            marker={"size": 22 if has_labels else 5, "color": colors},
            hovertemplate="%{text}<extra></extra>",
        )
    )
    hidden = {"visible": False, "range": [-1.15, 1.15]}
    layout = {"xaxis": hidden, "yaxis": hidden | {"scaleanchor": "x"}, "height": 460}
    caption = [title := describe(graph, count)]
    caption += [f"The links of all {len(rounds)} rounds together"] * (len(rounds) > 1)
    caption += [f"Used by {'; '.join(labels)}"] * (len(labels) > 1)
    return Chart(title, data, layout, ". ".join([*caption, SPECTRAL_GAP_NOTE]))
