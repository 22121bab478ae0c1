"""The charts of report.html, and Plotly as the renderer of plots."""

from base64 import b64encode
from collections.abc import Sequence
from math import ceil, inf, isfinite
from textwrap import wrap
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from fedlocal.report.figures.layout import PlotLayout, PlotLine
from fedlocal.report.figures.styles import FigureStyles, LineStyle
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


def build_trace(x: ArrayLike, y: ArrayLike, **attributes: Any) -> dict[str, Any]:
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
    curve = build_trace(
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
        traces.insert(0, build_trace(*outline, mode="lines", line={"width": 0}, **fill))
    if line.cross:
        marker = {"symbol": "x", "size": 10, "color": entry["color"]}
        cross = build_trace(line.cross[:1], line.cross[1:], mode="markers", marker=marker)
        traces.append(cross | {"hovertemplate": "diverged<extra></extra>"})
    return [trace | {"legendgroup": entry["group"]} for trace in traces]
