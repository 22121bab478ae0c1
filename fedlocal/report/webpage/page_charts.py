"""Plotly charts of partitions and communication graphs for report.html."""

from base64 import b64encode
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from fedlocal.report.figures.graphs import GraphLayout
from fedlocal.report.runs import FinishedRun
from fedlocal.report.webpage.partition_summary import (
    MAX_PARTITIONS,
    PartitionSummary,
    read_class_names,
    summarize_partitions,
)
from fedlocal.utils.escaping import escape_control_characters, escape_html

AXIS_LAYOUT = {
    "gridcolor": "#e6e8eb",
    "zeroline": False,
    "ticks": "outside",
    "automargin": True,
    # Print full numbers, not leading digits, on logarithmic axes too; only a few such ticks fit.
    "tickformat": "~g",
    "nticks": 5,
}
LAYOUT = {
    "font": {"family": "system-ui, 'Segoe UI', 'DejaVu Sans', sans-serif", "size": 13},
    "height": 380,
    "margin": {"l": 60, "r": 20, "t": 30, "b": 50},
    "hovermode": "closest",
    "hoverlabel": {"namelength": -1},
    "showlegend": False,
}
# More arrowheads or node labels than these are unreadable.
MAX_ARROWHEADS = 300
MAX_NODE_LABELS = 60
SPECTRAL_GAP_NOTE = (
    "The spectral gap is the fraction of the nodes' disagreement that one gossip round"
    " removes: 1 means all of it, 0 means none."
)


class Chart(NamedTuple):
    """A plotly figure that the reader can select from a menu in the HTML report.

    Attributes:
        name: Text in the menu.
        data: Traces, as plotly documents them.
        layout: Layout entries in addition to the shared `LAYOUT`.
        caption: Text below the figure.
    """

    name: str
    data: list[dict[str, Any]]
    layout: dict[str, Any]
    caption: str = ""


def charts_to_json(charts: Sequence[Chart]) -> Any:
    """Return the charts as JSON, escaped so that no text can close the page's script element."""
    from markupsafe import Markup
    from plotly.io import to_json

    figures = [
        {
            "data": one.data,
            "layout": LAYOUT | one.layout,
            "caption": escape_control_characters(one.caption),
        }
        for one in charts
    ]
    return Markup(f"[{','.join(str(to_json(one, validate=False)) for one in figures)}]")


def encode_plotly_array(values: ArrayLike) -> dict[str, str]:
    """Encode numbers as a base64 float32 array for plotly, which keeps about seven digits."""
    # The loss of a diverging run becomes infinite, and is not drawn.
    with np.errstate(over="ignore"):
        return {"dtype": "f4", "bdata": b64encode(np.asarray(values, "<f4").tobytes()).decode()}


def build_partition_charts(runs: list[FinishedRun]) -> list[Chart]:
    """Build charts of how the runs' data are split: examples per client, and shared examples.

    Each distinct partition is shown once, up to `MAX_PARTITIONS` of them.
    """
    summaries = summarize_partitions(runs)
    omitted = len(summaries) - MAX_PARTITIONS
    note = f" {omitted} further partitions are left out of this page." if omitted > 0 else ""
    return [
        chart
        for folder, one in [*summaries.items()][:MAX_PARTITIONS]
        for chart in _build_charts_for_partition(one, read_class_names(folder), note)
    ]


def build_graph_charts(layouts: list[GraphLayout]) -> list[Chart]:
    """Return a chart of each communication graph, with its nodes on a circle."""
    return [_build_graph_chart(one) for one in layouts]


def _build_charts_for_partition(
    partition: PartitionSummary, classes: Sequence[str], caption_suffix: str
) -> list[Chart]:
    """Build a chart of the examples per client and class in one data partition.

    If clients share examples, a second chart shows the shared fraction for each pair of clients.
    `classes` has the class names, if they are known.
    """
    overlap_note = (
        "No two clients hold the same example."
        if partition.overlap is None
        else f"{partition.duplicate_count} examples are duplicates, not counting the first copy"
        " of each."
    )
    note = f" {partition.note}." if partition.note else ""
    caption = f"{partition.client_count} clients. {overlap_note}{note}{caption_suffix}"
    clients = _build_integer_axis("client", partition.client_count)
    y_axis = clients | {"autorange": "reversed"}
    prefix = f"{partition.label}: " if partition.label else ""
    if partition.counts.shape[1] == 1:
        bars = {"type": "bar", "x": partition.clients, "y": partition.counts[:, 0]}
        layout = {"xaxis": clients, "yaxis": AXIS_LAYOUT | {"title": {"text": "examples"}}}
        charts = [Chart(f"{prefix}examples of each client", [bars], layout, caption)]
    else:
        counts = _build_heat_map_trace(partition.counts, "Blues", "examples", 200) | {
            "y": partition.clients,
            "reversescale": True,
            "hovertemplate": "client %{y}, class %{x}: %{z} examples<extra></extra>",
        }
        x_axis = _build_integer_axis("class", count := partition.counts.shape[1])
        # The last classes may have no training example, and so no column.
        if len({*classes[:count]}) == count:
            counts["x"] = [str(escape_html(name)) for name in classes[:count]]
            x_axis = {"title": x_axis["title"], "type": "category", "automargin": True}
        layout = {"xaxis": x_axis, "yaxis": y_axis}
        charts = [Chart(f"{prefix}examples of each class", [counts], layout, caption)]
    if partition.overlap is not None:
        shares = _build_heat_map_trace(partition.overlap.round(3), "Viridis", "share", 144) | {
            "x": partition.clients,
            "y": partition.clients,
            "zmax": 1,
            "hovertemplate": "%{z} of the examples of client %{y}<br>are also at client %{x}"
            "<extra></extra>",
        }
        layout = {"xaxis": clients, "yaxis": y_axis}
        name = f"{prefix}fraction of the row client's examples that the column client also holds"
        charts.append(Chart(name, [shares], layout, caption))
    return charts


def _build_heat_map_trace(
    values: np.ndarray, color_scale: str, color_bar_title: str, max_labeled: int
) -> dict[str, Any]:
    """Return a plotly heat map trace; with at most `max_labeled` cells, each shows its value."""
    return {
        "type": "heatmap",
        "z": values,
        "zmin": 0,
        "colorscale": color_scale,
        "colorbar": {"title": {"text": color_bar_title}, "thickness": 12},
        "texttemplate": "%{z}" if values.size <= max_labeled else "",
    }


def _build_integer_axis(name: str, count: int) -> dict[str, Any]:
    """Return the plotly layout of an axis titled `name` over `count` indices, such as client ids.

    Every index gets a tick if there are at most 20.
    """
    steps = {"dtick": 1, "tick0": 0} if count <= 20 else {}
    hidden = {"zeroline": False, "showgrid": False, "automargin": True}
    return {"title": {"text": name}, "tickformat": "d", **hidden, **steps}


def _build_graph_chart(graph: GraphLayout) -> Chart:
    """Return the chart of one communication graph, with arrowheads if it is directed."""
    ends = graph.nodes[graph.links]
    senders = ends[:, 0]
    receivers = ends[:, 1]
    # A nan point separates the line segments of one trace.
    lines = np.stack([senders, receivers, np.full_like(senders, np.nan)], axis=1).reshape(-1, 2)
    has_many_links = len(ends) > MAX_ARROWHEADS
    links = _build_scatter_trace(
        lines, mode="lines", line={"color": "#8b949e", "width": 0.5 if has_many_links else 1.3}
    )
    data = [links | {"hoverinfo": "skip"}]
    if graph.directed and not has_many_links:
        dx, dy = (receivers - senders).T
        # Plotly counts a marker's angle from the top, clockwise.
        angle = np.degrees(np.arctan2(dx, dy)).round(2)
        heads = {"symbol": "arrow", "size": 9, "angle": angle, "color": "#59636e"}
        head_positions = senders + 0.8 * (receivers - senders)
        data.append(
            _build_scatter_trace(head_positions, mode="markers", marker=heads)
            | {"hoverinfo": "skip"}
        )
    count = len(graph.nodes)
    clients = count - graph.auxiliary_count
    has_labels = count <= MAX_NODE_LABELS
    colors = ["#1f77b4"] * clients + ["#d62728"] * graph.auxiliary_count
    data.append(
        _build_scatter_trace(graph.nodes, mode="markers+text" if has_labels else "markers")
        | {
            "text": [str(n) if n < clients else f"z{n - clients + 1}" for n in range(count)],
            "textfont": {"color": "#fff", "size": 11},
            "marker": {"size": 22 if has_labels else 5, "color": colors},
            "hovertemplate": "%{text}<extra></extra>",
        }
    )
    hidden = {"visible": False, "range": [-1.15, 1.15]}
    layout = {"xaxis": hidden, "yaxis": hidden | {"scaleanchor": "x"}, "height": 460}
    users = "Used by " + "; ".join(graph.groups) if len(graph.groups) > 1 else ""
    caption = ". ".join(filter(None, (graph.title, graph.note, users, SPECTRAL_GAP_NOTE)))
    return Chart(graph.title, data, layout, caption)


def _build_scatter_trace(points: np.ndarray, **attributes: Any) -> dict[str, Any]:
    """Return a plotly scatter trace of `points`, [n, 2], with further trace attributes."""
    return {
        "type": "scatter",
        "x": encode_plotly_array(points[:, 0]),
        "y": encode_plotly_array(points[:, 1]),
        **attributes,
    }
