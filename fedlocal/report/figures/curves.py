"""The figure curves.png: loss and accuracy against rounds, steps, bytes and simulated time."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from fedlocal.report.analysis.comparable import choose_accuracy_metric
from fedlocal.report.analysis.file_units import is_main_error
from fedlocal.report.analysis.measured_seconds import describe_time_source
from fedlocal.report.analysis.series import (
    AXES,
    METRICS,
    Series,
    collect_metric_display_names,
    compute_learning_curve,
    describe_error_bands,
    scale_series,
)
from fedlocal.report.figures.axes import (
    compute_band_edges,
    is_line_above_y_range,
    limit_loss_axis,
    mark_divergence,
    set_axis_scale_and_ticks,
)
from fedlocal.report.figures.lines import (
    DEFAULT_FIGURE_OPTIONS,
    FigureOptions,
    FigureStyles,
    add_style_legend,
    assign_line_styles,
    describe_crosses,
    save_png,
)
from fedlocal.report.figures.panels import render_figure
from fedlocal.report.figures.sweep_plots import build_metric_plot
from fedlocal.report.printing import DisplayNames
from fedlocal.report.runs import Group

# Width and height of a plot in inches.
PLOT_WIDTH = 3.8
PLOT_HEIGHT = 3.0


def draw_training_curves(
    groups: list[Group], path: Path, options: FigureOptions = DEFAULT_FIGURE_OPTIONS
) -> None:
    """Save a figure of all groups' loss and accuracy against rounds, steps, bytes and time.

    If the groups need several panels, the figure shows only accuracy against local steps.
    """
    from matplotlib.figure import Figure

    metric_names = collect_metric_display_names(groups)
    error = _choose_error_metric(groups, metric_names)
    preferred = ("train_loss", error or choose_accuracy_metric(groups))
    metrics = [key for key in preferred if key in metric_names] or ["local_loss"]
    # Keep a name for the local loss: a run whose nodes never answered has no metric.
    metric_names = {"local_loss": METRICS["local_loss"]} | metric_names
    options = options._replace(panels=(), width=2.5 * PLOT_WIDTH)
    styles = assign_line_styles([group.settings for group in groups], options)
    if len(styles.panels) > 1:
        plot = build_metric_plot(groups, metrics[-1], "local_steps", options.names)
        save_png(render_figure(plot, options), path)
        return
    figure = Figure(figsize=(PLOT_WIDTH * len(AXES), PLOT_HEIGHT * len(metrics) + 0.6))
    grid: Any = figure.subplots(len(metrics), len(AXES), squeeze=False, sharex="col", sharey="row")
    curves = list[Series]()
    for plots, key in zip(grid, metrics, strict=True):
        plots[0].set_ylabel(options.names.add_unit(key, metric_names[key]))
        factor = options.names.get_display_factor(key)
        for plot, axis in zip(plots, AXES, strict=True):
            curves = [
                scale_series(compute_learning_curve(group, key, axis), factor) for group in groups
            ]
            _draw_series(plot, curves, styles, key)
    # The figure of a single run has no report, and thus the default design.
    names = DisplayNames(
        time_kind=describe_time_source([run for group in groups for run in group.runs])
    )
    for plot, axis in zip(grid[-1], AXES, strict=True):
        plot.set_xlabel(names.apply_time_kind(axis.label))
    lines = zip(styles.line_styles, grid[0][0].get_lines(), strict=True)
    is_visible = {style: not is_line_above_y_range(line) for style, line in lines}
    note = "; ".join(filter(None, [describe_error_bands(groups), describe_crosses(curves)]))
    legend_height = add_style_legend(figure, styles, is_visible, note)
    figure.subplots_adjust(
        **_compute_margins(figure, left=0.95, right=0.15, top=0.1, bottom=0.55 + legend_height)
    )
    save_png(figure, path)


def _compute_margins(figure: Any, **inches: float) -> dict[str, float]:
    """Convert margins in inches into the arguments of matplotlib's `subplots_adjust`.

    `inches` has the keys `left`, `right`, `top` and `bottom`. Fixed margins, with room for
    6-character tick labels, save the half second that a layout engine would take.
    """
    width, height = figure.get_size_inches()
    return {
        "left": inches["left"] / width,
        "right": 1 - inches["right"] / width,
        "bottom": inches["bottom"] / height,
        "top": 1 - inches["top"] / height,
        "wspace": 0.12,
        "hspace": 0.08,
    }


def _choose_error_metric(groups: list[Group], columns: Iterable[str]) -> str:
    """Return the first of the errors in the file's units that most groups have; or ""."""

    def count_groups(column: str) -> int:
        return sum(group.runs[0].summary.get(column) is not None for group in groups)

    return max(filter(is_main_error, columns), key=count_groups, default="")


def _draw_series(plot: Any, curves: list[Series], styles: FigureStyles, metric: str) -> None:
    """Draw each curve of a metric with its deviation band, and choose the axis scales."""
    for style, curve in zip(styles.line_styles, curves, strict=True):
        line_kwargs = styles.build_line_kwargs(style, len(curve.x))
        plot.plot(curve.x, curve.mean, **{"marker": "." if len(curve.x) < 20 else ""} | line_kwargs)
        plot.fill_between(
            curve.x, *compute_band_edges(curve), color=line_kwargs["color"], alpha=0.2, linewidth=0
        )
    plot.grid(alpha=0.3)
    # Use a logarithmic scale if the shortest run would otherwise be squeezed against the edge.
    set_axis_scale_and_ticks(
        plot, "x", [curve.x[-1] for curve in curves if curve.x], 8, PLOT_WIDTH - 0.6
    )
    if "loss" in metric:
        limit_loss_axis(plot, curves)
        set_axis_scale_and_ticks(
            plot, "y", [value for curve in curves for value in curve.mean], 3, PLOT_HEIGHT - 0.3
        )
    for style, curve in zip(styles.line_styles, curves, strict=True):
        mark_divergence(plot, curve, styles.get_color(style))
