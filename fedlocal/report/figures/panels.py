"""Draw curves, with lines and panels for the settings that vary."""

from collections.abc import Sequence
from io import BytesIO
from math import ceil, inf, isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from fedlocal.report.analysis.series import (
    Series,
)
from fedlocal.report.figures.axes import (
    compute_band_edges,
    is_line_above_y_range,
    limit_loss_axis,
    mark_divergence,
    set_axis_scale_and_ticks,
    set_x_ticks_at_values,
)
from fedlocal.report.figures.lines import (
    DEFAULT_FIGURE_OPTIONS,
    FigureOptions,
    add_style_legend,
    assign_line_styles,
    describe_crosses,
    describe_overlapping_lines,
    list_caption_notes,
    wrap_label,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure

FORMATS = ("svg", "pdf", "png")
# Minimum panel width, and width of the y-axis labels, in inches.
MIN_PANEL_WIDTH = 1.3
MARGIN = 0.6
# Font sizes in points for page-wide and column-wide figures.
LARGE_FONT = 9
SMALL_FONT = 8


class Curve(NamedTuple):
    """One line of a figure.

    Attributes:
        settings: Settings of the runs that the line shows.
        series: Points of the line.
    """

    settings: dict[str, str]
    series: Series


class Plot(NamedTuple):
    """The curves, axis labels and caption of a figure, before it is drawn.

    Attributes:
        curves: All lines; their settings have the same keys.
        x_label: Name of the x axis, with its unit.
        y_label: Name of the metric.
        has_markers: Whether every point gets a marker, as when x is a swept setting.
        note: Caption that explains the lines and bands.
        is_unit_square: Whether both axes are fractions in [0, 1]; if so, the diagonal is drawn.
        is_loss: Whether y is a loss; the y range then ignores diverged curves.
        references: Indices of the curves that are drawn as horizontal lines, at their one point.
    """

    curves: Sequence[Curve]
    x_label: str
    y_label: str
    has_markers: bool = False
    note: str = ""
    is_unit_square: bool = False
    is_loss: bool = False
    references: Sequence[int] = ()


def draw_panels(
    plot: Plot, path: Path, options: FigureOptions = DEFAULT_FIGURE_OPTIONS, for_paper: bool = False
) -> list[str]:
    """Draw a plot, split into subplots as needed, and save it as .svg, .pdf or .png.

    Returns:
        The sentences of the caption. They are also printed in the figure, unless `for_paper` is
        set.

    Raises:
        ValueError: The file type is unsupported, or a setting of the panels does not vary.
    """
    from matplotlib import rc_context

    if path.suffix[1:] not in FORMATS:
        raise ValueError(f"a figure is a file ending in {', '.join(FORMATS)}, got {path.name}")
    figure, notes = _build_figure(plot, options, for_paper)
    # Make the file reproducible, and avoid Type 3 fonts, which publishers reject.
    with rc_context({"svg.hashsalt": "fedlocal", "svg.fonttype": "none", "pdf.fonttype": 42}):
        metadata = {"svg": {"Date": None}, "pdf": {"CreationDate": None}}.get(path.suffix[1:])
        # Given a path, matplotlib writes an SVG file with the system's line ends.
        content = BytesIO()
        figure.savefig(content, format=path.suffix[1:], dpi=200, metadata=metadata)
    path.write_bytes(content.getvalue())
    return notes


def render_figure(plot: Plot, options: FigureOptions = DEFAULT_FIGURE_OPTIONS) -> Figure:
    """Render a plot as a matplotlib figure whose panels share their axes.

    An axis is logarithmic if its values span a wide range, such as the bytes sent with and without
    compression.
    """
    return _build_figure(plot, options, for_paper=False)[0]


def _build_figure(plot: Plot, options: FigureOptions, for_paper: bool) -> tuple[Figure, list[str]]:
    """Draw a plot in a font size that suits the figure's width; return (figure, caption texts).

    With `for_paper`, lines are styled for print and the caption is not drawn into the figure.
    """
    from matplotlib import rc_context

    with rc_context({"font.size": LARGE_FONT if options.width > 5 else SMALL_FONT}):
        return _draw_panels_and_legend(plot, options, for_paper)


def _draw_panels_and_legend(
    plot: Plot, options: FigureOptions, for_paper: bool
) -> tuple[Figure, list[str]]:
    """Draw the panels, curves and legend; return (figure, caption sentences).

    With `for_paper`, lines are styled for print and the caption is not drawn into the figure.
    """
    from matplotlib.figure import Figure

    styles = assign_line_styles([curve.settings for curve in plot.curves], options)
    titles = styles.panels
    max_columns = int((options.width - MARGIN) / MIN_PANEL_WIDTH)
    columns = choose_column_count(len(titles), styles.columns, max_columns)
    rows = ceil(len(titles) / columns)
    width = (options.width - MARGIN) / columns
    height = min(3.0, width if plot.is_unit_square else max(1.25, 0.72 * width))
    figure = Figure(figsize=(options.width, 0.45 + (height + 0.15) * rows), layout="constrained")
    grid: Any = figure.subplots(rows, columns, squeeze=False, sharex=True, sharey=True).ravel()
    panels = dict(zip(titles, grid, strict=False))
    lines = {}
    for index, (_, points) in enumerate(plot.curves):
        style = styles.line_styles[index]
        if count := sum(map(isfinite, points.mean)):
            kwargs = styles.build_line_kwargs(style, count, for_paper)
            if index in plot.references:
                lines.setdefault(style, _draw_reference(panels[style.panel], points, kwargs))
                continue
            if plot.has_markers:
                kwargs |= {"marker": kwargs.get("marker", "."), "markevery": None}
            (lines[style],) = panels[style.panel].plot(points.x, points.mean, **kwargs)
            edges = compute_band_edges(points)
            panels[style.panel].fill_between(
                points.x, *edges, color=kwargs["color"], alpha=0.2, lw=0
            )
    for unused in grid[len(titles) :]:
        unused.remove()
    _set_axis_limits_and_scales([*panels.values()], plot, width - 0.2, height)
    for style, (_, points) in zip(styles.line_styles, plot.curves, strict=True):
        mark_divergence(panels[style.panel], points, styles.get_color(style))
    for index, (title, panel) in enumerate(panels.items()):
        panel.grid(alpha=0.3)
        panel.set_title(wrap_label(title, int(15 * width)), fontsize="small", pad=3)
        panel.tick_params(labelsize="small", which="both")
        if index >= len(titles) - columns:
            panel.tick_params(labelbottom=True, which="both")
            panel.set_xlabel(wrap_label(plot.x_label, int(14 * width)))
        if index % columns == 0:
            panel.set_ylabel(wrap_label(plot.y_label, int(14 * height)))
    visibility = {style: not is_line_above_y_range(line) for style, line in lines.items()}
    hidden = describe_overlapping_lines(styles, [curve.series for curve in plot.curves])
    crosses = describe_crosses([curve.series for curve in plot.curves])
    note = "; ".join(filter(None, [plot.note, hidden, crosses]))
    add_style_legend(figure, styles, visibility, note, for_paper)
    return figure, list_caption_notes(styles, visibility, note)


def _draw_reference(panel: Any, point: Series, style: dict[str, Any]) -> Any:
    """Draw a point's mean and band across a panel, and return the line."""
    for low, high in zip(*compute_band_edges(point), strict=True):
        panel.axhspan(low, high, color=style["color"], alpha=0.2, lw=0)
    panel.update_datalim([(point.x[0], point.mean[0])])
    return panel.axhline(point.mean[0], **style | {"marker": ""})


def choose_column_count(panel_count: int, preferred: int, limit: int) -> int:
    """Return the number of columns for a grid of `panel_count` subplots, at most `limit`.

    `preferred` is used if it is positive and within the limit. Otherwise the subplots are spread
    evenly over as few rows as possible.

    >>> choose_column_count(12, 3, 4), choose_column_count(5, 0, 4), choose_column_count(12, 3, 2)
    (3, 3, 2)
    """
    return (
        preferred
        if 0 < preferred <= limit
        else ceil(panel_count / ceil(panel_count / max(1, limit)))
    )


def _set_axis_limits_and_scales(
    panels: Sequence[Any], plot: Plot, width: float, height: float
) -> None:
    """Set the limits and scales that all panels share; a panel is `width` by `height` inches."""
    from matplotlib.transforms import Bbox

    runs = [curve.series for curve in plot.curves]
    if plot.has_markers:
        # Over a setting, each point is a run.
        runs = [Series([x], [y], []) for one in runs for x, y in zip(one.x, one.mean, strict=True)]
    limits = [panel.dataLim.frozen() for panel in panels if panel.get_lines()]
    for panel in panels:
        if limits:
            panel.update_datalim(Bbox.union(limits).get_points())
        if plot.is_unit_square:
            panel.axline((0, 0), slope=1, color="0.6", linewidth=0.6, zorder=0)
            panel.set(xlim=(-0.02, 1.02), ylim=(-0.02, 1.02))
        if plot.is_loss:
            limit_loss_axis(panel, runs)
    values = [value for one in runs for value in one.mean]
    # Accuracies are read on a linear scale.
    linear = plot.is_unit_square or "accuracy" in plot.y_label.lower()
    set_axis_scale_and_ticks(panels[0], "y", values, inf if linear else 8, height)
    set_axis_scale_and_ticks(
        panels[0],
        "x",
        [one.x[-1] for one in runs if one.x],
        inf if plot.is_unit_square else 8,
        width,
    )
    if plot.has_markers and not plot.is_unit_square:
        set_x_ticks_at_values(panels[0], sorted({one.x[0] for one in runs}), width)
