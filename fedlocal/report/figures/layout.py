"""The description of a plot, with the styles and the layout that matplotlib and Plotly draw."""

from collections.abc import Collection, Mapping, Sequence
from itertools import count
from math import inf, isfinite
from types import MappingProxyType
from typing import NamedTuple

from fedlocal.report.analysis.metrics import Series
from fedlocal.report.names import DEFAULT_NAMES, DisplayNames
from fedlocal.report.runs import FinishedRun
from fedlocal.report.selection.columns import (
    ComparisonKeys,
    is_data_partition_key,
    list_stated_keys,
    split_comparison_keys,
)
from fedlocal.report.settings import (
    STRATEGY_TARGET,
    Settings,
    count_combinations,
    get_row_values,
    group_rows,
)
from fedlocal.settings.known_keys import is_builtin_target

# Ratio of the last loss to the smallest first loss that counts as divergence, as in `guard.loss`.
DIVERGENCE_RATIO = 100
# An axis is logarithmic if its values span this ratio, as bytes with and without compression do.
LOG_RATIO = 8
# Most characters of a caption's list of lines.
MAX_LISTED_CHARS = 180

# These colors remain distinguishable under the common color vision deficiencies.
# Petroff. Accessible Color Sequences for Data Visualization. 2021. https://arxiv.org/abs/2107.02681
COLORS = (
    "#3f90da", "#ffa90e", "#bd1f01", "#832db6", "#94a4a2",
    "#a96b59", "#e76300", "#b9ac70", "#717581", "#92dadd",
)  # fmt: skip
# The user's own methods get red, purple and orange, and never gray.
_STRONG_COLORS = (2, 3, 6)
# The lengths of dashes and gaps, in line widths.
DASHES = ((), (3.7, 1.6), (1, 1.65), (6.4, 1.6, 1, 1.6), (5, 1, 1, 1, 1, 1))
# A plot with more than `MAX_LINES` lines is split into at most `MAX_PANELS` panels.
MAX_LINES = 10
MAX_PANELS = 24
# Widths in points of the lines of a figure for a paper, and of the user's own methods.
PAPER_LINE_WIDTH = 1.3
OWN_LINE_WIDTH = 2.6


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


class Palette(NamedTuple):
    """The colors of the methods in all runs of a report, including those that `--only` leaves out.

    Attributes:
        key: The setting that names the methods; "" if there is none.
        colors: The index of each method's color.
        own: The methods that the user has written, if there are also others.
        conditions: The keys that define a condition in these runs.
    """

    key: str = ""
    colors: Mapping[str, int] = MappingProxyType({})
    own: frozenset[str] = frozenset()
    conditions: Sequence[str] = ()

    def choose_colors(self, rows: Sequence[Settings]) -> list[int]:
        """Return a color for each line. A method's second line gets one that no method has."""
        free = dict(self.colors)
        spare = (index for index in count() if index not in self.colors.values())
        methods = (row.get(self.key, "") for row in rows)
        return [free.pop(method) if method in free else next(spare) for method in methods]


class FigureOptions(NamedTuple):
    """The user's options for a figure.

    Attributes:
        panels: Keys whose values each get a panel. A crowded figure is split by further keys.
        width: Width of the figure in inches.
        names: Display names of methods, settings and metrics.
        compared: Keys that identify the compared methods, which get different colors.
        palette: The colors of the methods.
    """

    panels: Sequence[str] = ()
    width: float = 7.0
    names: DisplayNames = DEFAULT_NAMES
    compared: Sequence[str] = ()
    palette: Palette = Palette()


DEFAULT_FIGURE_OPTIONS = FigureOptions()


class LineStyle(NamedTuple):
    """The numbers of a line's color and dashes within its figure, and the title of its panel."""

    color: int
    dashes: int = 0
    panel: str = ""


class FigureStyles(NamedTuple):
    """The styles of all lines of a figure, with the labels for its legend and panels.

    Attributes:
        line_styles: Style of each line.
        color_labels: Label of each color.
        dash_labels: Label of each dash pattern; [""] if dashes encode no setting.
        panels: Titles of the panels.
        columns: Panels per row if two or more settings have panels; else 0.
        slots: The index of each color among `COLORS`, which repeat with other dashes.
        own_colors: The colors of the user's own methods.
    """

    line_styles: list[LineStyle]
    color_labels: list[str]
    dash_labels: list[str]
    panels: list[str]
    columns: int
    slots: Sequence[int]
    own_colors: Collection[int]

    def get_color(self, style: LineStyle) -> str:
        """Return the color of a line as a hex code."""
        return COLORS[self.slots[style.color] % len(COLORS)]

    def get_dashes(self, style: LineStyle) -> tuple[float, ...]:
        """Return the dash pattern of a line."""
        return DASHES[(style.dashes + self.slots[style.color] // len(COLORS)) % len(DASHES)]

    def choose_width(self, style: LineStyle, for_paper: bool = False) -> float:
        """Return the width of a line in points.

        On a screen, lines that are drawn earlier are wider, and so show under an identical one.
        """
        if style.color in self.own_colors:
            return OWN_LINE_WIDTH + 0.6 * (not for_paper)
        colors = len(self.color_labels)
        screen_width = 1.2 + min(0.6, 1.2 / colors) * (colors - 1 - style.color)
        return PAPER_LINE_WIDTH if for_paper else screen_width

    def format_label(self, style: LineStyle) -> str:
        """Return the label of a line within its panel."""
        parts = self.color_labels[style.color], self.dash_labels[style.dashes]
        return ", ".join(filter(None, parts))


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


def build_palette(runs: Sequence[FinishedRun]) -> Palette:
    """Assign colors to the methods of some runs, in the order in which they appear."""
    keys = [key for key in list_stated_keys(runs) if not key.endswith(("seed", "fold"))]
    rows = [{key: run.get_setting(key) for key in keys} for run in runs]
    method_keys, conditions = split_comparison_keys(rows)
    if not method_keys:
        return Palette()
    key = method_keys[0]
    methods = dict.fromkeys(row[key] for row in rows)
    targets = (run.get_setting(STRATEGY_TARGET) or "fedlocal." for run in runs)
    built_in = {row[key] for row, one in zip(rows, targets, strict=True) if is_builtin_target(one)}
    own = [method for method in methods if built_in and method not in built_in]
    colors = dict(zip(own, _STRONG_COLORS, strict=False))
    spare = (index for index in count() if index not in _STRONG_COLORS[: len(own)])
    colors |= {method: next(spare) for method in methods if method not in colors}
    return Palette(key, colors, frozenset(own), conditions)


def assign_line_styles(
    rows: Sequence[Settings], options: FigureOptions = DEFAULT_FIGURE_OPTIONS
) -> FigureStyles:
    """Assign a color, a dash pattern and a panel to the line of each row of settings.

    Colors distinguish the compared methods, and dashes and panels the other varying settings. If
    there are too few colors or dash patterns for that, each line of a panel gets the next color.

    Raises:
        ValueError: A setting of the panels does not vary.

    >>> assign_line_styles([{"strategy": s, "H": h} for s in ("fedavg", "mine") for h in "15"])[1:3]
    (['FedAvg', 'mine'], ['H = 1', 'H = 5'])
    """
    method_keys, conditions = split_comparison_keys(rows, options.compared)
    if unknown := [key for key in options.panels if key not in method_keys + conditions]:
        varied = ", ".join(method_keys + conditions)
        raise ValueError(f"--panel must be settings that vary ({varied}); got {unknown[0]}")
    panels = [*options.panels]
    names = options.names
    palette = options.palette
    color_keys = [key for key in method_keys if key not in panels]
    dash_keys = [key for key in conditions if key not in panels]

    def count_lines(*keys: str) -> int:
        return count_combinations(rows, keys)

    # After `--only`, the one method that is left keeps its color for all conditions.
    shown_methods = {row[palette.key] for row in rows if palette.key in row}
    is_one_method = len(palette.colors) > len(shown_methods) == 1
    if is_one_method and not options.compared:
        dash_keys = [key for key in color_keys if key in palette.conditions] + dash_keys
        color_keys = [key for key in color_keys if key not in dash_keys]
    elif not color_keys:
        color_keys, dash_keys = dash_keys[:1], dash_keys[1:]
    for key in sorted(reversed(dash_keys), key=lambda key: not is_data_partition_key(key)):
        line_count = count_lines(*color_keys, *dash_keys)
        is_crowded = line_count > MAX_LINES or count_lines(*dash_keys) > len(DASHES)
        # Runs that do not form a grid would get one panel each.
        if is_crowded and count_lines(*panels, key) <= min(MAX_PANELS, len(rows) // 2):
            panels.append(key)
            dash_keys.remove(key)
    color_count, dash_count = count_lines(*color_keys), count_lines(*dash_keys)
    is_grid = 2 * count_lines(*color_keys, *dash_keys) > color_count * dash_count
    if color_count > len(COLORS) or dash_count > len(DASHES) or not is_grid:
        color_keys, dash_keys = color_keys + dash_keys, []
    colors, color_rows = _number_combinations(rows, color_keys)
    dashes, dash_rows = _number_combinations(rows, dash_keys)
    titles = [names.format_settings(row, panels) for row in rows]
    methods = color_rows if is_one_method or palette.key in color_keys else []
    slots = palette.choose_colors(methods)
    # Further colors would take the dashes of the conditions.
    if not slots or (dash_keys and max(slots) >= len(COLORS)):
        slots = range(len(color_rows))
    color_settings = [{key: row[key] for key in color_keys} for row in color_rows]
    return FigureStyles(
        [*map(LineStyle, colors, dashes, titles, strict=True)],
        names.format_labels(color_settings) if color_keys else [""],
        [names.format_settings(row, dash_keys) for row in dash_rows],
        [titles[block[0]] for block in ComparisonKeys([], panels).group_by_condition(rows)],
        count_lines(panels[-1]) if len(panels) > 1 else 0,
        slots,
        {at for at, row in enumerate(methods) if row.get(palette.key) in palette.own},
    )


def _number_combinations(
    rows: Sequence[Settings], keys: Sequence[str]
) -> tuple[list[int], list[Settings]]:
    """Return the number of each row's combination of values, and the first row of each."""
    combinations = group_rows(rows, keys)
    numbers = {values: number for number, values in enumerate(combinations)}
    first_rows = [rows[indices[0]] for indices in combinations.values()]
    return [numbers[get_row_values(row, keys)] for row in rows], first_rows
