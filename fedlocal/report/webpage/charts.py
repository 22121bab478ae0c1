"""The charts of report.html: plots drawn by Plotly, communication graphs and partitions."""

from base64 import b64encode
from collections.abc import Sequence
from math import ceil, inf, isfinite
from pathlib import Path
from textwrap import wrap
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from fedlocal.data.metadata import read_vocabulary
from fedlocal.data.tables.preparation import read_table_preprocessing
from fedlocal.report.figures.layout import FigureStyles, LineStyle, PlotLayout, PlotLine
from fedlocal.report.runs import FinishedRun
from fedlocal.report.selection.groups import Group
from fedlocal.report.settings import build_labels_from_settings, get_root_key
from fedlocal.settings.errors import format_error_line
from fedlocal.slots.mixing import Graph, as_graph, describe
from fedlocal.utils.files.reading import read_npz
from fedlocal.utils.files.run_layout import PARTITION, PREPARATION, VOCABULARY
from fedlocal.utils.text import escape_control_characters, escape_html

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
# Panels per row, few enough to fit a phone screen, and the height of a row in pixels.
PANELS_PER_ROW = 2
ROW_HEIGHT = 190
# More points cannot be seen, and make the page slow.
MAX_POINTS = 500

# More nodes, arrowheads or labels than these are unreadable.
MAX_NODES = 100
MAX_ARROWHEADS = 300
MAX_NODE_LABELS = 60
SPECTRAL_GAP_NOTE = (
    "The spectral gap is the fraction of the nodes' disagreement that one gossip round"
    " removes: 1 means all of it, 0 means none."
)

# More rows than this cannot be told apart.
MAX_CLIENTS = 100
MAX_PARTITIONS = 40
# Top-level keys that a partition depends on; they make up its label.
PARTITION_KEYS = ("K", "seed", "partition", "dataset")


class Chart(NamedTuple):
    """A Plotly figure that the reader can select from a menu.

    Attributes:
        name: Text in the menu.
        data: Traces, as Plotly documents them.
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

    figures = (
        {"data": data, "layout": LAYOUT | layout, "caption": escape_control_characters(caption)}
        for _, data, layout, caption in charts
    )
    return Markup(f"[{','.join(str(to_json(one, validate=False)) for one in figures)}]")


def _build_trace(x: ArrayLike, y: ArrayLike, **attributes: Any) -> dict[str, Any]:
    """Return a scatter trace of some points."""
    return {"type": "scatter", "x": _encode_array(x), "y": _encode_array(y), **attributes}


def _encode_array(values: ArrayLike) -> dict[str, str]:
    """Encode numbers as a base64 float32 array, which keeps about seven digits."""
    # The loss of a diverging run becomes infinite, and is not drawn.
    with np.errstate(over="ignore"):
        return {"dtype": "f4", "bdata": b64encode(np.asarray(values, "<f4").tobytes()).decode()}


def describe_line(styles: FigureStyles, style: LineStyle) -> dict[str, Any]:
    """Return the legend's entry for a line, which all panels share; SVG reads these dashes too."""
    return {
        "group": f"{style.color}-{style.dashes}",
        "name": styles.format_label(style),
        "color": styles.get_color(style),
        "dash": ",".join(f"{2 * length:g}px" for length in styles.get_dashes(style)) or "solid",
    }


def render_chart(layout: PlotLayout) -> Chart:
    """Render a plot as a chart whose panels share their axes and zoom."""
    plot = layout.plot
    titles = layout.styles.panels
    # A logarithmic axis cannot show a band's edge below 0.
    values = (x for line in layout.lines for x in line.curve.series.mean if isfinite(x))
    floor = min(values) / 10 if layout.is_log_y else -inf
    suffixes = {title: str(at + 1) if at else "" for at, title in enumerate(titles)}
    data = [
        trace | {f"{name}axis": name + suffixes[line.style.panel] for name in "xy"}
        for line in layout.lines
        for trace in _build_traces(line, layout.styles, floor)
    ]
    x, y = (
        AXIS_LAYOUT | {"title": {"text": escape_html(text)}, "type": "log" if is_log else "linear"}
        for text, is_log in ((plot.x_label, layout.is_log_x), (plot.y_label, layout.is_log_y))
    )
    if layout.y_range:
        low, high = layout.y_range
        low, high = np.log10([max(low, floor), high]).tolist() if layout.is_log_y else (low, high)
        y["range"] = [low - 0.05 * (high - low), high + 0.05 * (high - low)]
    axes = _lay_out_panels(suffixes, x, y) if len(titles) > 1 else {"xaxis": x, "yaxis": y}
    caption = layout.list_caption()
    if any(len(line.curve.series.x) > MAX_POINTS for line in layout.lines):
        caption.append(f"longer lines are subsampled to {MAX_POINTS} evenly spaced points")
    return Chart(f"{plot.y_label} against {plot.x_label}", data, axes, "; ".join(caption))


def _lay_out_panels(
    suffixes: dict[str, str], x_axis: dict[str, Any], y_axis: dict[str, Any]
) -> dict[str, Any]:
    """Return the layout of several panels, from the suffix of each title's axes."""
    rows = ceil(len(suffixes) / PANELS_PER_ROW)
    grid = {"rows": rows, "columns": PANELS_PER_ROW, "pattern": "independent"}
    grid |= {"xgap": 0.12, "ygap": 0.35}
    layout: dict[str, Any] = {"grid": grid, "height": 80 + ROW_HEIGHT * rows, "annotations": []}
    for index, (title, n) in enumerate(suffixes.items()):
        is_left, is_bottom = index % PANELS_PER_ROW == 0, index >= len(suffixes) - PANELS_PER_ROW
        x_title = {} if is_bottom else {"title": {}}
        y_title = {} if is_left else {"title": {}}
        layout[f"xaxis{n}"] = x_axis | {"matches": "x", "nticks": 3} | x_title
        layout[f"yaxis{n}"] = y_axis | {"matches": "y", "showticklabels": is_left} | y_title
        above = {"xref": f"x{n} domain", "yref": f"y{n} domain", "x": 0.5, "y": 1}
        text = {"text": escape_html(title), "font": {"size": 11}, "showarrow": False}
        layout["annotations"].append(above | text | {"yanchor": "bottom"})
    return layout


def _build_traces(line: PlotLine, styles: FigureStyles, floor: float) -> list[dict[str, Any]]:
    """Return the traces of a line: its band above `floor`, if any, its mean, and any cross."""
    series = line.curve.series
    entry = describe_line(styles, line.style)
    indices = np.linspace(0, len(series.x) - 1, min(len(series.x), MAX_POINTS)).round().astype(int)
    x, mean = np.array([series.x, series.mean])[:, indices]
    curve = _build_trace(
        x,
        mean,
        name="<br>".join(map(escape_html, wrap(escape_control_characters(entry["name"]), 40))),
        # A line of one point would not be seen.
        mode="lines+markers" if len(x) < 20 else "lines",
        line={
            "color": entry["color"],
            "dash": entry["dash"],
            "width": 1.2 * styles.choose_width(line.style),
        },
        marker={"size": 5},
        hovertemplate="%{y:.4g}"
        + " ± %{customdata:.2g}" * series.has_band
        + "<extra>%{fullData.name}</extra>",
    )
    traces = [curve]
    if series.has_band:
        deviation = np.array(series.deviation)[indices]
        curve["customdata"] = _encode_array(deviation)
        x, mean, deviation = np.array([x, mean, deviation])[:, np.isfinite(mean + deviation)]
        low = np.maximum(mean - deviation, floor)
        outline = np.r_[x, x[::-1]], np.r_[mean + deviation, low[::-1]]
        fill = {"fill": "toself", "fillcolor": f"{entry['color']}33", "hoverinfo": "skip"}
        traces.insert(0, _build_trace(*outline, mode="lines", line={"width": 0}, **fill))
    if line.cross:
        marker = {"symbol": "x", "size": 10, "color": entry["color"]}
        cross = _build_trace(line.cross[:1], line.cross[1:], mode="markers", marker=marker)
        traces.append(cross | {"hovertemplate": "diverged<extra></extra>"})
    return [trace | {"legendgroup": entry["group"]} for trace in traces]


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
    return [_build_graph_chart(*key, users) for key, users in labels_by_graph.items()], notes


def _build_graph_chart(graph: Graph, count: int, clients: int, labels: list[str]) -> Chart:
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
    data = [_build_trace(*lines.T, mode="lines", line=style, hoverinfo="skip")]
    if is_directed and not has_many_links:
        # Plotly counts a marker's angle from the top, clockwise.
        angle = np.degrees(np.arctan2(*(receivers - senders).T)).round(2)
        heads = {"symbol": "arrow", "size": 9, "angle": angle, "color": "#59636e"}
        positions = senders + 0.8 * (receivers - senders)
        data.append(_build_trace(*positions.T, mode="markers", marker=heads, hoverinfo="skip"))
    has_labels = count <= MAX_NODE_LABELS
    colors = ["#1f77b4"] * clients + ["#d62728"] * (count - clients)
    data.append(
        _build_trace(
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


def build_partition_charts(runs: Sequence[FinishedRun], keys: Sequence[str]) -> list[Chart]:
    """Build the charts of each distinct partition, labeled by those `keys` that affect it.

    Raises:
        ValueError: The stored arrays have inconsistent shapes or are not integers.
    """
    first_runs = dict[str, FinishedRun]()
    for run in (run for run in runs if (run.folder / PARTITION).exists()):
        first_runs.setdefault(run.summary.get("partition_sha256", str(run.folder)), run)
    keys = [key for key in keys if get_root_key(key) in PARTITION_KEYS]
    rows = [{key: run.get_setting(key) for key in ("seed", *keys)} for run in first_runs.values()]
    labels = build_labels_from_settings(rows) if len(rows) > 1 else [""]
    omitted = len(rows) - MAX_PARTITIONS
    note = f" {omitted} further partitions are left out of this page." * (omitted > 0)
    return [
        chart._replace(name=f"{label}: " * bool(label) + chart.name, caption=chart.caption + note)
        for run, label in zip(first_runs.values(), labels[:MAX_PARTITIONS], strict=False)
        for chart in _build_client_charts(run)
    ]


def _build_client_charts(run: FinishedRun) -> list[Chart]:
    """Chart the examples of each client and class and, if there are any, the shared examples."""
    arrays = read_npz(path := run.folder / PARTITION)
    if not {"sizes", "label_histogram"} <= arrays.keys():
        return []
    sizes, counts = arrays["sizes"], arrays["label_histogram"]
    # The file omits this matrix if there are many clients and they share no examples.
    overlap = arrays.get("overlap_matrix", np.zeros((0, 0), dtype=np.int64))
    total = sizes.size
    has_all_clients = sizes.shape == counts.shape[:-1] == (total,)
    fits = has_all_clients and overlap.shape in ((total, total), (0, 0))
    if not fits or any(array.dtype.kind not in "iu" for array in (sizes, counts, overlap)):
        raise ValueError(f"{path}: sizes, label_histogram and overlap_matrix do not fit together")
    clients = np.arange(0, total, max(1, ceil(total / MAX_CLIENTS)))
    sharing = "No two clients hold the same example."
    if has_overlap := overlap.sum() > np.trace(overlap):
        copies = run.summary.get("redundant_examples", 0)
        sharing = f"{copies} examples are duplicates, not counting the first copy of each."
    caption = f"{total} clients. {sharing}"
    if len(clients) < total:
        caption += f" {len(clients)} of {total} clients are shown, evenly spaced."
    client_axis = _build_integer_axis("client", total)
    y_axis = client_axis | {"autorange": "reversed"}
    if (class_count := counts.shape[1]) == 1:
        bars = {"type": "bar", "x": clients, "y": counts[clients, 0]}
        layout = {"xaxis": client_axis, "yaxis": AXIS_LAYOUT | {"title": {"text": "examples"}}}
        charts = [Chart("examples of each client", [bars], layout, caption)]
    else:
        trace = _build_heat_map(counts[clients], "Blues", "examples", 200) | {
            "y": clients,
            "reversescale": True,
            "hovertemplate": "client %{y}, class %{x}: %{z} examples<extra></extra>",
        }
        x_axis = _build_integer_axis("class", class_count)
        # The last classes may have no training example, and so no column.
        if len({*(classes := _read_class_names(run.folder)[:class_count])}) == class_count:
            trace["x"] = [str(escape_html(name)) for name in classes]
            x_axis = {"title": x_axis["title"], "type": "category", "automargin": True}
        layout = {"xaxis": x_axis, "yaxis": y_axis}
        charts = [Chart("examples of each class", [trace], layout, caption)]
    if has_overlap:
        denominators = np.where(sizes > 0, sizes, np.nan)[clients, None]
        shares = overlap[np.ix_(clients, clients)] / denominators
        hover = "%{z} of the examples of client %{y}<br>are also at client %{x}<extra></extra>"
        trace = _build_heat_map(shares.round(3), "Viridis", "share", 144)
        trace |= {"x": clients, "y": clients, "zmax": 1, "hovertemplate": hover}
        name = "fraction of the row client's examples that the column client also holds"
        charts.append(Chart(name, [trace], {"xaxis": client_axis, "yaxis": y_axis}, caption))
    return charts


def _read_class_names(folder: Path) -> Sequence[str]:
    if (folder / PREPARATION).exists():
        return read_table_preprocessing(folder / PREPARATION).target.classes or ()
    return read_vocabulary(folder / VOCABULARY).classes if (folder / VOCABULARY).exists() else ()


def _build_heat_map(
    values: np.ndarray, colors: str, title: str, max_labeled: int
) -> dict[str, Any]:
    """Return a heat map trace; with at most `max_labeled` cells, each shows its value."""
    return {
        "type": "heatmap",
        "z": values,
        "zmin": 0,
        "colorscale": colors,
        "colorbar": {"title": {"text": title}, "thickness": 12},
        "texttemplate": "%{z}" if values.size <= max_labeled else "",
    }


def _build_integer_axis(name: str, count: int) -> dict[str, Any]:
    """Return the layout of an axis over indices, with a tick for each of up to 20."""
    steps = {"dtick": 1, "tick0": 0} if count <= 20 else {}
    hidden = {"zeroline": False, "showgrid": False, "automargin": True}
    return {"title": {"text": name}, "tickformat": "d", **hidden, **steps}
