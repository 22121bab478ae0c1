"""Plotly curves for report.html, with a line and a band for each group of runs."""

from math import ceil, inf, isfinite
from textwrap import wrap
from typing import Any, NamedTuple

import numpy as np

from fedlocal.report.analysis.comparable import choose_accuracy_metric
from fedlocal.report.analysis.series import (
    AXES,
    EARLY_END_NOTE,
    Axis,
    Series,
    collect_metric_display_names,
    compute_learning_curve,
    scale_series,
)
from fedlocal.report.figures.axes import find_divergence_point, find_loss_range, has_wide_range
from fedlocal.report.figures.lines import (
    COLOR_COUNT,
    DEFAULT_FIGURE_OPTIONS,
    FigureOptions,
    LineStyle,
    assign_line_styles,
)
from fedlocal.report.printing import DisplayNames
from fedlocal.report.runs import Group
from fedlocal.report.webpage.page_charts import AXIS_LAYOUT, Chart, encode_plotly_array
from fedlocal.utils.escaping import escape_control_characters, escape_html

# Panels per row, few enough to fit a phone screen, and the height of a row in pixels.
PANELS_PER_ROW = 2
ROW_HEIGHT = 190
# More points cannot be seen, and make the page slow.
MAX_POINTS = 500
# The dash patterns of curves.png, in the notation of plotly and SVG.
DASHES = ("solid", "8px,4px", "2px,3px", "8px,3px,2px,3px", "10px,2px,2px,2px,2px,2px")
BAND_CAPTION = (
    "Line: mean over the n seeds of a configuration, at the rounds in which every seed has a"
    " value, plotted at the seeds' mean position on the x axis; band: one standard deviation (of"
    f" the sample, n - 1) to either side. A line ends with a cross where a seed diverges;"
    f" {EARLY_END_NOTE}."
)


class CurveStyle(NamedTuple):
    """The appearance of one group's curves in the HTML report.

    Attributes:
        name: Text in the legend.
        colour: Color as a hex code.
        dash: Dash pattern in plotly's notation.
        width: Line width.
        panel: Index and title of the panel.
    """

    name: str
    colour: str
    dash: str
    width: float
    panel: tuple[int, str] = (0, "")


def build_line_styles(
    groups: list[Group], options: FigureOptions = DEFAULT_FIGURE_OPTIONS
) -> list[CurveStyle]:
    """Return the line style of each group, matching that in curves.png."""
    styles = assign_line_styles([group.settings for group in groups], options._replace(panels=()))

    def build_line(group: Group, style: LineStyle) -> CurveStyle:
        dashes = DASHES[(style.dashes + styles.slots[style.color] // COLOR_COUNT) % len(DASHES)]
        panel = styles.panels.index(style.panel), style.panel
        name = styles.format_label(style) or group.label
        return CurveStyle(name, styles.get_color(style), dashes, styles.choose_width(style), panel)

    return [*map(build_line, groups, styles.line_styles, strict=False)]


def list_legend_entries(lines: list[CurveStyle]) -> list[CurveStyle]:
    """Return the distinct line styles regardless of panel, as all panels share one legend."""
    return [*dict.fromkeys(CurveStyle(*line[:-1]) for line in lines)]


def build_curve_charts(
    groups: list[Group], options: FigureOptions = DEFAULT_FIGURE_OPTIONS
) -> list[Chart]:
    """Build plotly charts of each metric against rounds, local steps, bytes and simulated time.

    Each group of runs is one line. Charts without data are left out.
    """
    lines = build_line_styles(groups, options)
    charts = (
        _build_chart(groups, lines, metric, label, axis, options.names)
        for metric, label in collect_metric_display_names(groups).items()
        for axis in AXES
    )
    return [chart for chart in charts if chart.data]


def choose_initial_charts(groups: list[Group], charts: list[Chart]) -> list[int]:
    """Return the indices of the charts that the page opens with: accuracy and loss.

    Their x axis is local steps, because the number of steps in a round may differ between runs.
    """
    metric_names = collect_metric_display_names(groups)
    wanted = [
        key
        for key in (choose_accuracy_metric(groups), "train_loss", "local_loss")
        if key in metric_names
    ]
    names = [_format_chart_name(metric_names[key], AXES[1]) for key in wanted[:2]]
    indices = {chart.name: index for index, chart in enumerate(charts)}
    return [indices[name] for name in names if name in indices] or [0]


def _format_chart_name(metric: str, axis: Axis) -> str:
    """Return a chart's menu entry, such as "test accuracy against rounds"."""
    return f"{metric} against {axis.label}"


def _build_chart(
    groups: list[Group],
    lines: list[CurveStyle],
    metric: str,
    label: str,
    axis: Axis,
    names: DisplayNames,
) -> Chart:
    """Build the chart of `metric`, displayed as `label`, against `axis`, with a line per group."""
    axis = axis._replace(label=names.apply_time_kind(axis.label))
    curves = [
        scale_series(compute_learning_curve(group, metric, axis), names.get_display_factor(metric))
        for group in groups
    ]
    low, high = limits = ("loss" in metric and find_loss_range(curves)) or (-inf, inf)
    values = [value for curve in curves for value in curve.mean if value <= high]
    log_x = has_wide_range([curve.x[-1] for curve in curves if curve.x], 8)
    log_y = "loss" in metric and has_wide_range(values, 3)
    # A logarithmic axis cannot show a band's edge below 0.
    floor = min(filter(isfinite, values)) / 10 if log_y else -inf
    data: list[dict[str, Any]] = []
    panels = [title for _, title in sorted({line.panel for line in lines})]
    entries = {line: str(number) for number, line in enumerate(list_legend_entries(lines))}
    for curve, line in zip(curves, lines, strict=True):
        axes = {f"{name}axis": name + _format_axis_suffix(line.panel[0]) for name in "xy"}
        placement = {"legendgroup": entries[CurveStyle(*line[:-1])]} | axes
        if curve.x:
            traces = [*_build_traces(curve, line, floor), *_build_cross(curve, line, high)]
            data += [trace | placement for trace in traces]
    x, y = (
        AXIS_LAYOUT | {"title": {"text": escape_html(text)}, "type": "log" if log else "linear"}
        for text, log in ((axis.label, log_x), (names.add_unit(metric, label), log_y))
    )
    if all(map(isfinite, limits)):
        low, high = np.log10([max(low, floor), high]).tolist() if log_y else limits
        y["range"] = [low - 0.05 * (high - low), high + 0.05 * (high - low)]
    is_subsampled = any(len(curve.x) > MAX_POINTS for curve in curves)
    caption = (
        f"Longer lines are subsampled to {MAX_POINTS} evenly spaced points."
        if is_subsampled
        else ""
    )
    layout = _lay_out_panels(panels, x, y) if len(panels) > 1 else {"xaxis": x, "yaxis": y}
    return Chart(_format_chart_name(label, axis), data, layout, caption)


def _lay_out_panels(
    titles: list[str], x_axis: dict[str, Any], y_axis: dict[str, Any]
) -> dict[str, Any]:
    """Return the plotly layout of subplots, one per title, that share their axes and zoom.

    `x_axis` and `y_axis` hold the plotly settings of the two axes.
    """
    rows = ceil(len(titles) / PANELS_PER_ROW)
    grid = {
        "rows": rows,
        "columns": PANELS_PER_ROW,
        "pattern": "independent",
        "xgap": 0.12,
        "ygap": 0.35,
    }
    layout: dict[str, Any] = {"grid": grid, "height": 80 + ROW_HEIGHT * rows, "annotations": []}
    for index, title in enumerate(titles):
        n = _format_axis_suffix(index)
        is_left = index % PANELS_PER_ROW == 0
        is_bottom = index >= len(titles) - PANELS_PER_ROW
        layout[f"xaxis{n}"] = (
            x_axis | {"matches": "x", "nticks": 3} | ({} if is_bottom else {"title": {}})
        )
        layout[f"yaxis{n}"] = y_axis | {"matches": "y"} | ({} if is_left else {"title": {}})
        layout[f"yaxis{n}"]["showticklabels"] = is_left
        above = {"xref": f"x{n} domain", "yref": f"y{n} domain", "x": 0.5, "y": 1}
        text = {
            "text": escape_html(escape_control_characters(title)),
            "font": {"size": 11},
            "showarrow": False,
        }
        layout["annotations"].append(above | text | {"yanchor": "bottom"})
    return layout


def _format_axis_suffix(panel: int) -> str:
    """Return the suffix of plotly's axis names for a panel index: "" for 0, "2" for 1, etc."""
    return str(panel + 1) if panel else ""


def _build_traces(curve: Series, style: CurveStyle, band_minimum: float) -> list[dict[str, Any]]:
    """Return a curve's plotly traces: its standard deviation band, if any, and its mean line.

    The band's lower edge is clipped at `band_minimum`, so that it fits a logarithmic axis. Long
    curves are subsampled to `MAX_POINTS` points.
    """
    indices = np.linspace(0, len(curve.x) - 1, min(len(curve.x), MAX_POINTS)).round().astype(int)
    x = np.array(curve.x)[indices]
    mean = np.array(curve.mean)[indices]
    mean_trace = {
        "type": "scatter",
        "x": encode_plotly_array(x),
        "y": encode_plotly_array(mean),
        "name": "<br>".join(map(escape_html, wrap(escape_control_characters(style.name), 40))),
        # A line of one point would not be seen.
        "mode": "lines+markers" if len(x) < 20 else "lines",
        "line": {"color": style.colour, "dash": style.dash, "width": 1.2 * style.width},
        "marker": {"size": 5},
        "hovertemplate": "%{y:.4g}<extra>%{fullData.name}</extra>",
    }
    if not curve.has_band:
        return [mean_trace]
    deviation = np.array(curve.deviation)[indices]
    mean_trace["customdata"] = encode_plotly_array(deviation)
    mean_trace["hovertemplate"] = "%{y:.4g} ± %{customdata:.2g}<extra>%{fullData.name}</extra>"
    is_finite = np.isfinite(mean) & np.isfinite(deviation)
    x = x[is_finite]
    mean = mean[is_finite]
    deviation = deviation[is_finite]
    low = np.maximum(mean - deviation, band_minimum)
    band = {
        "type": "scatter",
        "x": encode_plotly_array(np.concatenate([x, x[::-1]])),
        "y": encode_plotly_array(np.concatenate([mean + deviation, low[::-1]])),
        "mode": "lines",
        "line": {"width": 0},
        "fill": "toself",
        "fillcolor": f"{style.colour}33",
        "hoverinfo": "skip",
    }
    return [band, mean_trace]


def _build_cross(curve: Series, style: CurveStyle, highest: float) -> list[dict[str, Any]]:
    """Return the trace that marks the end of a diverged curve, at most at the height `highest`."""
    if (point := find_divergence_point(curve, highest)) is None:
        return []
    x, y = (encode_plotly_array(np.array([one])) for one in point)
    marker = {"symbol": "x", "size": 10, "color": style.colour}
    hover = "diverged<extra></extra>"
    return [
        {
            "type": "scatter",
            "mode": "markers",
            "x": x,
            "y": y,
            "marker": marker,
            "hovertemplate": hover,
        }
    ]
