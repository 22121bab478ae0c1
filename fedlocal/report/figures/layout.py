"""The description of a plot, and its layout, which matplotlib and Plotly both draw."""

from collections.abc import Sequence
from math import inf, isfinite
from typing import NamedTuple

from fedlocal.report.analysis.series import Series
from fedlocal.report.figures.styles import (
    FigureOptions,
    FigureStyles,
    LineStyle,
    assign_line_styles,
)
from fedlocal.report.settings import Settings

# Ratio of the last loss to the smallest first loss that counts as divergence, as in `guard.loss`.
DIVERGENCE_RATIO = 100
# An axis is logarithmic if its values span this ratio, as bytes with and without compression do.
LOG_RATIO = 8
# Most characters of a caption's list of lines.
MAX_LISTED_CHARS = 180


class Curve(NamedTuple):
    """The settings and the points of a line. A reference is drawn across the plot, at one point."""

    settings: Settings
    series: Series
    is_reference: bool = False


class Plot(NamedTuple):
    """The curves, axes and caption of a figure.

    Attributes:
        curves: All lines; their settings have the same keys.
        x_label: Name of the x axis, with its unit.
        y_label: Name of the metric.
        has_markers: Whether every point gets a marker, as when x is a swept setting.
        note: Caption that explains the lines and bands.
        is_unit_square: Whether both axes are fractions in [0, 1]; if so, the diagonal is drawn.
        is_loss: Whether y is a loss; its range then ignores diverged curves.
        is_share: Whether y is an accuracy or another share, which is read on a linear scale.
        is_x_reversed: Whether x falls from left to right.
        level: The height of a horizontal line, such as a target.
        panels: Keys whose values each get a panel.
    """

    curves: Sequence[Curve]
    x_label: str
    y_label: str
    has_markers: bool = False
    note: str = ""
    is_unit_square: bool = False
    is_loss: bool = False
    is_share: bool = False
    is_x_reversed: bool = False
    level: float | None = None
    panels: Sequence[str] = ()


class PlotLine(NamedTuple):
    """A curve with its style, the place of its cross if it diverged, and whether it is in view."""

    curve: Curve
    style: LineStyle
    cross: tuple[float, float] | None
    is_visible: bool


class PlotLayout(NamedTuple):
    """A plot with all decisions that do not depend on the renderer.

    Attributes:
        plot: The plot.
        styles: The styles and labels of its curves.
        lines: The curves that have a point, or have diverged.
        y_range: The range to show if some loss has diverged; else None.
        is_log_x: Whether the x axis is logarithmic.
        is_log_y: Whether the y axis is logarithmic.
    """

    plot: Plot
    styles: FigureStyles
    lines: list[PlotLine]
    y_range: tuple[float, float] | None
    is_log_x: bool
    is_log_y: bool

    def find_diverged_colors(self) -> set[int]:
        """Return the colors whose lines are all out of view, which a legend marks."""
        colors = {line.style.color for line in self.lines if len(self.styles.color_labels) > 1}
        return colors - {line.style.color for line in self.lines if line.is_visible}

    def list_caption(self) -> list[str]:
        """Return the sentences on bands, on crosses and on hidden lines."""
        labels = dict[tuple[str, ...], list[str]]()
        hidden = list[str]()
        marked = self.find_diverged_colors()
        for (_, series, _), style, _, is_visible in self.lines:
            label = self.styles.format_label(style)
            if is_visible:
                points = (f"{value:.4g}" for value in (*series.x, *series.mean))
                labels.setdefault((style.panel, *points), []).append(label)
            elif style.color not in marked:
                hidden.append(", ".join(filter(None, [label, style.panel])))
        equal = "; ".join(
            " and ".join(some) + (panel and f" ({panel})")
            for (panel, *_), some in labels.items()
            if some[1:]
        )
        overlap = equal and f"lines that coincide: {equal}"
        notes = [
            self.plot.note,
            overlap if len(equal) <= MAX_LISTED_CHARS else "many lines coincide",
            "cross: a run diverged" * any(line.cross for line in self.lines),
        ]
        diverged = f"diverged: {'; '.join(hidden)}" * any(hidden)
        return [*filter(None, ["; ".join(filter(None, notes)), diverged])]


def style_plot(plot: Plot, options: FigureOptions) -> FigureStyles:
    """Assign styles to the curves of a plot, with its own panels and those of the options."""
    panels = [*dict.fromkeys([*options.panels, *plot.panels])]
    rows = [curve.settings for curve in plot.curves]
    return assign_line_styles(rows, options._replace(panels=panels))


def lay_out_plot(plot: Plot, styles: FigureStyles) -> PlotLayout:
    """Choose the scales and the range of a plot, and mark its diverged curves."""
    # Over a setting, each point is a run.
    runs = list_points(plot) if plot.has_markers else [curve.series for curve in plot.curves]
    y_range = _find_loss_range(runs) if plot.is_loss else None
    high = y_range[1] if y_range else inf
    lines = list[PlotLine]()
    for curve, style in zip(plot.curves, styles.line_styles, strict=True):
        series = curve.series
        points = [point for point in zip(series.x, series.mean, strict=True) if isfinite(point[1])]
        shown = [at for at, (_, y) in enumerate(points) if y <= high]
        cross = None
        if series.has_diverged and points:
            # The mark belongs where the line leaves the plot for good.
            x, y = points[min(shown[-1] + 1, len(points) - 1) if shown else 0]
            cross = x, min(y, high)
        if points or series.has_diverged:
            lines.append(PlotLine(curve, style, cross, bool(shown)))
    is_log_x = not plot.is_unit_square and has_wide_range([one.x[-1] for one in runs if one.x])
    values = [value for one in runs for value in one.mean if value <= high]
    is_log_y = not (plot.is_unit_square or plot.is_share) and has_wide_range(values)
    return PlotLayout(plot, styles, lines, y_range, is_log_x, is_log_y)


def list_points(plot: Plot) -> list[Series]:
    """Return each finite point of a plot as a series."""
    points = (point for _, one, _ in plot.curves for point in zip(one.x, one.mean, strict=True))
    return [Series([x], [y], []) for x, y in points if isfinite(y)]


def has_wide_range(values: Sequence[float], min_ratio: float = LOG_RATIO) -> bool:
    """Return whether the finite values are positive, and max / min is at least `min_ratio`."""
    finite = [value for value in values if isfinite(value)]
    return bool(finite) and min(finite) > 0 and max(finite) >= min_ratio * min(finite)


def _find_loss_range(curves: Sequence[Series]) -> tuple[float, float] | None:
    """Return the range of the curves that have not diverged; None if all or none have.

    A curve also counts as diverged if its last loss exceeds both 100 and 100 times the smallest
    initial loss of all curves.
    """
    edges = [zip(one.mean, *one.compute_band_edges(), strict=True) for one in curves]
    finite = [[point for point in one if isfinite(point[0])] for one in edges]
    lines = [(curve, points) for curve, points in zip(curves, finite, strict=True) if points]
    highest = DIVERGENCE_RATIO * max(1.0, min((points[0][0] for _, points in lines), default=1.0))
    kept = [points for one, points in lines if points[-1][0] <= highest and not one.has_diverged]
    if not kept or len(kept) == len(lines):
        return None
    in_view = [point for points in kept for point in points]
    return min(low for _, low, _ in in_view), max(high for *_, high in in_view)
