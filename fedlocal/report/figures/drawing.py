"""Draw plots with matplotlib."""

from collections.abc import Sequence
from io import BytesIO
from itertools import pairwise
from math import ceil, isfinite, log10
from pathlib import Path
from textwrap import wrap
from typing import TYPE_CHECKING, Any, BinaryIO

from fedlocal.report.figures.layout import (
    COLORS,
    DASHES,
    DEFAULT_FIGURE_OPTIONS,
    FigureOptions,
    FigureStyles,
    LineStyle,
    Plot,
    PlotLayout,
    lay_out_plot,
    list_points,
    style_plot,
)
from fedlocal.utils.text import escape_control_characters, escape_matplotlib

if TYPE_CHECKING:
    from matplotlib.figure import Figure

FORMATS = ("svg", "pdf", "png")
# In inches: a figure for a screen, the narrowest panel, the y-axis labels, and a cell of a grid.
WIDE_INCHES = 9.5
MIN_PANEL_WIDTH = 1.3
MARGIN = 0.6
GRID_CELL = 3.8, 3.0
# Inches that a tick label needs along each axis, including spacing.
TICK_INCHES = {"x": 0.55, "y": 0.3}
SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")
# On a screen, each of more colors than this also gets a marker.
MAX_UNMARKED_COLORS = 3
MARKERS = "osv^D<>PXh"
# Characters in a line of a legend, in an inch at a font size of one point, and beside a label.
MAX_LABEL_CHARS = 90
CHARS_PER_INCH = 130
HANDLE_CHARS = 10
DPI = 110
# Larger figures need gigabytes of memory, and longer ones are refused by matplotlib.
MAX_PIXELS = 1e8
MAX_SIDE_PIXELS = 6e4


def draw_plot(plot: Plot, file: Path | BinaryIO, options: FigureOptions) -> None:
    """Save a plot with its caption as a PNG for a screen."""
    save_png(render_figure(lay_out_plot(plot, style_plot(plot, options)), options.width), file)


def draw_panels(
    plot: Plot, path: Path, options: FigureOptions = DEFAULT_FIGURE_OPTIONS, for_paper: bool = False
) -> list[str]:
    """Save a plot as .svg, .pdf or .png; return its caption, which `for_paper` keeps out of it.

    Raises:
        ValueError: The file type is unsupported, or a setting of the panels does not vary.
    """
    from matplotlib import rc_context

    if path.suffix[1:] not in FORMATS:
        raise ValueError(f"a figure is a file ending in {', '.join(FORMATS)}, got {path.name}")
    layout = lay_out_plot(plot, style_plot(plot, options))
    figure = render_figure(layout, options.width, for_paper)
    # Make the file reproducible, and avoid Type 3 fonts, which publishers reject.
    with rc_context({"svg.hashsalt": "fedlocal", "svg.fonttype": "none", "pdf.fonttype": 42}):
        metadata = {"svg": {"Date": None}, "pdf": {"CreationDate": None}}.get(path.suffix[1:])
        # Given a path, matplotlib writes an SVG file with the system's line ends.
        content = BytesIO()
        figure.savefig(content, format=path.suffix[1:], dpi=200, metadata=metadata)
    path.write_bytes(content.getvalue())
    return layout.list_caption()


def save_png(figure: Figure, file: Path | BinaryIO) -> None:
    """Write a PNG; a very large figure gets fewer pixels per inch."""
    width, height = figure.get_size_inches()
    dpi = min(DPI, (MAX_PIXELS / (width * height)) ** 0.5, MAX_SIDE_PIXELS / max(width, height))
    figure.savefig(file, format="png", dpi=dpi)


def render_figure(layout: PlotLayout, inches: float, for_paper: bool = False) -> Figure:
    """Render a plot as a figure of this width, whose panels share their axes."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    plot = layout.plot
    titles = layout.styles.panels
    columns = layout.styles.columns
    limit = max(1, int((inches - MARGIN) / MIN_PANEL_WIDTH))
    if not 0 < columns <= limit:
        # Spread the panels evenly over as few rows as possible.
        columns = ceil(len(titles) / ceil(len(titles) / limit))
    rows = ceil(len(titles) / columns)
    width = (inches - MARGIN) / columns
    height = min(3.0, width if plot.is_unit_square else max(1.25, 0.72 * width))
    with rc_context({"font.size": 9 if inches > 5 else 8}):
        figure = Figure(figsize=(inches, 0.45 + (height + 0.15) * rows), layout="constrained")
        grid: Any = figure.subplots(rows, columns, squeeze=False, sharex=True, sharey=True).ravel()
        for unused in grid[len(titles) :]:
            unused.remove()
        _draw_panels(grid[: len(titles)], layout, width - 0.2, height, for_paper)
        for index, (title, panel) in enumerate(zip(titles, grid, strict=False)):
            panel.set_title(wrap_label(title, int(15 * width)), fontsize="small", pad=3)
            panel.tick_params(labelsize="small", which="both")
            if index >= len(titles) - columns:
                panel.tick_params(labelbottom=True, which="both")
                panel.set_xlabel(wrap_label(plot.x_label, int(14 * width)))
            if index % columns == 0:
                panel.set_ylabel(wrap_label(plot.y_label, int(14 * height)))
        _add_legend(figure, layout, for_paper)
    return figure


def render_grid(layouts: Sequence[Sequence[PlotLayout]]) -> Figure:
    """Render rows of plots with the same curves and one panel; a row shares y, and a column x."""
    from matplotlib.figure import Figure

    width, height = GRID_CELL[0] * len(layouts[0]), GRID_CELL[1] * len(layouts) + 0.6
    figure = Figure(figsize=(width, height))
    grid: Any = figure.subplots(
        len(layouts), len(layouts[0]), squeeze=False, sharex="col", sharey="row"
    )
    for panels, row in zip(grid, layouts, strict=True):
        panels[0].set_ylabel(wrap_label(row[0].plot.y_label))
        for panel, layout in zip(panels, row, strict=True):
            # A column without points would undo the scale of its row.
            scaled = layout._replace(is_log_y=row[0].is_log_y)
            _draw_panels([panel], scaled, GRID_CELL[0] - 0.6, GRID_CELL[1] - 0.3)
            panel.set_xlabel(wrap_label(layout.plot.x_label) * (row is layouts[-1]))
    # The legend describes the first plot, and the lines that only a later row has.
    lines = {line.style: line for row in reversed(layouts) for line in row[0].lines}
    merged = layouts[0][0]._replace(lines=[*lines.values()])
    legend_height = _add_legend(figure, merged, for_paper=False)
    # Fixed margins, with room for 6 characters at a tick, save the half second of a layout engine.
    height += legend_height
    margins = 0.95 / width, (0.55 + legend_height) / height, 1 - 0.15 / width, 1 - 0.1 / height
    figure.subplots_adjust(*margins, wspace=0.12, hspace=0.08)
    return figure


def _draw_panels(
    panels: Sequence[Any], layout: PlotLayout, width: float, height: float, for_paper: bool = False
) -> None:
    """Draw the lines into their panels, each `width` by `height` inches, and set the axes."""
    from matplotlib.transforms import Bbox

    plot = layout.plot
    styles = layout.styles
    by_title = dict(zip(styles.panels, panels, strict=True))
    for (_, series, is_reference), style, *_ in layout.lines:
        panel = by_title[style.panel]
        edges = series.compute_band_edges()
        line = _build_line_arguments(styles, style, sum(map(isfinite, series.mean)), for_paper)
        band = {"color": line["color"], "alpha": 0.2, "lw": 0}
        if is_reference:
            panel.axhspan(edges[0][0], edges[1][0], **band)
            panel.update_datalim([(series.x[0], series.mean[0])])
            panel.axhline(series.mean[0], **line | {"marker": ""})
            continue
        if plot.has_markers:
            line |= {"marker": line.get("marker", "."), "markevery": None}
        panel.plot(series.x, series.mean, **line)
        panel.fill_between(series.x, *edges, **band)
    limits = [panel.dataLim.frozen() for panel in panels if panel.get_lines()]
    for panel in panels:
        panel.grid(alpha=0.3)
        if limits:
            panel.update_datalim(Bbox.union(limits).get_points())
        if plot.is_unit_square:
            panel.axline((0, 0), slope=1, color="0.6", linewidth=0.6, zorder=0)
            panel.set(xlim=(-0.02, 1.02), ylim=(-0.02, 1.02))
        if layout.y_range:
            panel.dataLim.intervaly = layout.y_range
        if plot.level is not None:
            panel.axhline(plot.level, color="black", linewidth=0.8)
    set_scale_and_ticks(panels[0], "y", layout.is_log_y, height)
    set_scale_and_ticks(panels[0], "x", layout.is_log_x, width)
    panels[0].xaxis.set_inverted(plot.is_x_reversed)
    if plot.has_markers and not plot.is_unit_square:
        set_x_ticks_at_values(panels[0], sorted({one.x[0] for one in list_points(plot)}), width)
    for line in layout.lines:
        if line.cross:
            cross = {"s": 45, "marker": "X", "edgecolors": "black", "lw": 0.5, "zorder": 5}
            color = styles.get_color(line.style)
            by_title[line.style.panel].scatter(*line.cross, color=color, **cross)


def _build_line_arguments(
    styles: FigureStyles, style: LineStyle, points: int, for_paper: bool
) -> dict[str, Any]:
    """Return the arguments of a line; markers also tell the lines of a paper apart in grayscale."""
    arguments: dict[str, Any] = {
        "color": styles.get_color(style),
        "dashes": styles.get_dashes(style),
        "linewidth": styles.choose_width(style, for_paper),
        "markersize": 4,
        # The wide line of a user's own method would hide an equal one.
        "zorder": 1.9 if style.color in styles.own_colors else 2,
    }
    if (count := len(styles.color_labels)) > (1 if for_paper else MAX_UNMARKED_COLORS):
        every = max(1, points // 5)
        marker = MARKERS[styles.slots[style.color] % len(COLORS)]
        return arguments | {"marker": marker, "markevery": (every * style.color // count, every)}
    # A line of one point would not be seen.
    return arguments | {"marker": "."} if points == 1 else arguments


def _add_legend(figure: Figure, layout: PlotLayout, for_paper: bool) -> float:
    """Add the colors, the dashes and the caption below the plots; return the added inches."""
    from matplotlib import rcParams
    from matplotlib.lines import Line2D

    styles = layout.styles
    diverged = layout.find_diverged_colors()
    handles, labels = list[Line2D](), list[str]()
    for color in sorted({line.style.color for line in layout.lines if styles.color_labels[1:]}):
        arguments = _build_line_arguments(styles, LineStyle(color), 0, for_paper)
        handles.append(Line2D([], [], **arguments))
        labels.append(styles.color_labels[color] + " (diverged)" * (color in diverged))
    for dashes in sorted({line.style.dashes for line in layout.lines if styles.dash_labels[1:]}):
        handles.append(Line2D([], [], color="black", dashes=DASHES[dashes]))
        labels.append(styles.dash_labels[dashes])
    caption = [] if for_paper else layout.list_caption()
    if not labels and not caption:
        return 0.0
    width, height = figure.get_size_inches()
    max_chars = int(width * CHARS_PER_INCH / rcParams["font.size"])
    texts = [wrap_label(label, min(MAX_LABEL_CHARS, max_chars)) for label in labels]
    longest = max((len(line) for text in texts for line in text.splitlines()), default=0)
    rows = ceil(len(texts) / max(1, max_chars // (longest + HANDLE_CHARS)))
    # Constrained layout keeps this place free.
    place: Any = "outside lower center" if figure.get_layout_engine() else "lower center"
    legend = figure.legend(
        handles, texts, loc=place, ncols=ceil(len(texts) / rows) if rows else 1,
        title="\n".join(wrap_label(line, max_chars) for line in caption) or None,
        fontsize="small", title_fontsize="small", frameon=False, handlelength=2.6,
    )  # fmt: skip
    legend_height = legend.get_window_extent().height / figure.dpi + 0.2
    figure.set_size_inches(width, height + legend_height)
    return legend_height


def wrap_label(label: str, max_length: int = MAX_LABEL_CHARS) -> str:
    """Return a label for matplotlib, wrapped to a maximum line length."""
    lines = wrap(escape_control_characters(label), max_length, break_on_hyphens=False)
    return "\n".join(map(escape_matplotlib, lines))


def set_scale_and_ticks(panel: Any, axis_name: str, is_log: bool, inches: float) -> None:
    """Give the axis "x" or "y" of a panel with lines its scale, and as many ticks as fit."""
    from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

    axis = getattr(panel, f"{axis_name}axis")
    max_ticks = max(2, int(inches / TICK_INCHES[axis_name]))
    panel.set(**{f"{axis_name}scale": "log" if is_log else "linear"})
    if not is_log:
        axis.set_major_locator(MaxNLocator(min(max_ticks, 8), steps=[1, 2, 2.5, 5, 10]))
        return
    low, high = getattr(panel.dataLim, f"interval{axis_name}")
    if not isfinite(high):
        return
    decades = log10(high / (low if low > 0 else getattr(panel.dataLim, f"minpos{axis_name}")))
    axis.set_major_locator(LogLocator(numticks=max(2, min(max_ticks, ceil(decades) + 2))))
    axis.set_major_formatter(format_tick)
    # The labels 1, 2 and 5 are 0.3 decades apart, 1 and 3 nearly 0.5.
    minor_ticks = (3,) if decades <= 0.47 * max_ticks and decades < 3 else ()
    minor_ticks = (2, 5) if decades <= min(2, 0.3 * max_ticks) else minor_ticks
    axis.set_minor_locator(LogLocator(subs=minor_ticks or "all"))
    axis.set_minor_formatter(format_tick if minor_ticks else NullFormatter())


def set_x_ticks_at_values(panel: Any, values: Sequence[float], inches: float) -> None:
    """Put the x ticks at the sorted `values`, if their labels fit on an axis of this length."""
    positions = [log10(value) if panel.get_xscale() == "log" else value for value in values]
    gaps = [after - before for before, after in pairwise(positions)]
    if gaps and min(gaps) * inches >= TICK_INCHES["x"] * sum(gaps):
        panel.set_xticks(values, [format_tick(value) for value in values])
        panel.set_xticks([], minor=True)


def format_tick(value: float, position: int | None = None) -> str:
    """Return the label of a tick; matplotlib also passes its position.

    >>> [format_tick(value) for value in (0.25, 3e6, 1e-5)]
    ['0.25', '3·10⁶', '10⁻⁵']
    """
    mantissa, _, exponent = f"{value:g}".partition("e")
    if not exponent:
        return mantissa
    power = "10" + str(int(exponent)).translate(SUPERSCRIPTS)
    return power if mantissa == "1" else f"{mantissa}·{power}"
