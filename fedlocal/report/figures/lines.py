"""Assign a style to each line of a figure, and build the legend."""

from collections.abc import Collection, Mapping, Sequence
from math import ceil, isfinite
from pathlib import Path
from textwrap import wrap
from typing import Any, NamedTuple

from fedlocal.report.analysis.comparison_keys import (
    ComparisonKeys,
    Settings,
    get_row_values,
    is_data_partition_key,
    split_comparison_keys,
)
from fedlocal.report.analysis.series import Series
from fedlocal.report.figures.axes import find_divergence_point
from fedlocal.report.figures.palette import COLORS, Palette
from fedlocal.report.overrides import describe_prevailing_settings
from fedlocal.report.printing import DEFAULT_NAMES, DisplayNames
from fedlocal.utils import escaping

COLOR_COUNT = len(COLORS)
DASHES = ("-", "--", ":", "-.", (0, (5, 1, 1, 1, 1, 1)))
# With more colors than this, each color also gets a marker.
MAX_UNMARKED_COLORS = 3
MARKERS = "osv^D<>PXh"
# A plot with more than `MAX_LINES` lines is split into at most `MAX_PANELS` panels.
MAX_LINES = 10
MAX_PANELS = 24
# Suffix for the label of a line that is entirely out of view.
DIVERGED_SUFFIX = " (diverged)"
# Characters of a line in a legend; longer labels wrap to the next line.
MAX_LABEL_CHARS = 90
# Characters in an inch at a font size of one point.
CHARS_PER_INCH = 130
# Width in characters of a legend handle plus the space between columns.
HANDLE_CHARS = 10
LEGEND_PADDING = 0.1
# Width of the lines of a figure for a paper, in points.
PAPER_LINE_WIDTH = 1.3
# Width of the lines of the user's own methods.
OWN_LINE_WIDTH = 2.6
DPI = 110
# Larger figures need gigabytes of memory, and longer ones are refused by matplotlib.
MAX_PIXELS = 1e8
MAX_SIDE_PIXELS = 6e4


class FigureOptions(NamedTuple):
    """The user's options for a figure.

    Attributes:
        panels: Config keys whose values each get a subplot (`--panel`). A crowded figure is split
            by further keys automatically.
        width: Width of the figure in inches.
        names: Display names of methods, settings and metrics.
        compared: Config keys that identify the compared methods (`--compare`), which get different
            colors. If empty, they are chosen automatically.
        palette: The colors of the methods.
    """

    panels: Sequence[str] = ()
    width: float = 7.0
    names: DisplayNames = DEFAULT_NAMES
    compared: Sequence[str] = ()
    palette: Palette = Palette()


DEFAULT_FIGURE_OPTIONS = FigureOptions()


class LineStyle(NamedTuple):
    """The appearance and panel of one line in a figure.

    Attributes:
        color: Index of the color.
        dashes: Index of the dash pattern.
        panel: Title of the panel.
    """

    color: int
    dashes: int = 0
    panel: str = ""


class FigureStyles(NamedTuple):
    """The styles of all lines of a figure, with the labels for its legend and panels.

    Attributes:
        line_styles: Style of each line.
        color_labels: Label of each color; beyond `COLOR_COUNT`, colors repeat with other dashes.
        dash_labels: Label of each dash pattern; [""] if dashes encode no setting.
        panels: Titles of the panels.
        columns: Panels per row if two or more settings have panels; else 0.
        majority_note: Legend note with the settings that most lines share and the labels therefore
            omit; "" for none.
        slots: The index of each color among `COLORS`, which repeat with other dashes.
        own_colors: The colors of the user's own methods.
    """

    line_styles: list[LineStyle]
    color_labels: list[str]
    dash_labels: list[str]
    panels: list[str]
    columns: int
    majority_note: str
    slots: Sequence[int]
    own_colors: Collection[int]

    def get_color(self, style: LineStyle) -> str:
        """Return the color of a line as a hex code."""
        return COLORS[self.slots[style.color] % COLOR_COUNT]

    def choose_width(self, style: LineStyle) -> float:
        """Return the width of a line in points.

        Lines that are drawn earlier are wider, so they stay visible under an identical later line.
        """
        count = len(self.color_labels)
        usual = 1.2 + min(0.6, 1.2 / count) * (count - 1 - style.color)
        return OWN_LINE_WIDTH + 0.6 if style.color in self.own_colors else usual

    def format_label(self, style: LineStyle) -> str:
        """Return the label of a line within its panel."""
        return ", ".join(
            filter(None, [self.color_labels[style.color], self.dash_labels[style.dashes]])
        )

    def build_line_kwargs(
        self, style: LineStyle, points: int = 0, for_paper: bool = False
    ) -> dict[str, Any]:
        """Return matplotlib's arguments for a line with this number of points.

        For a paper only the user's own methods are wider, and markers distinguish the lines in
        grayscale.
        """
        count = len(self.color_labels)
        slot, is_own = self.slots[style.color], style.color in self.own_colors
        arguments = choose_line_style(slot + COLOR_COUNT * style.dashes)
        paper_width = OWN_LINE_WIDTH if is_own else PAPER_LINE_WIDTH
        arguments["linewidth"] = paper_width if for_paper else self.choose_width(style)
        if is_own:
            # Its wide line would hide an equal one.
            arguments["zorder"] = 1.9
        if count > (1 if for_paper else MAX_UNMARKED_COLORS):
            every = max(1, points // 5)
            marks = every * style.color // count, every
            arguments |= {"marker": MARKERS[slot % COLOR_COUNT], "markevery": marks}
        # A line of one point would not be seen.
        return ({"marker": "."} if points == 1 else {}) | arguments | {"markersize": 4}


def choose_line_style(index: int) -> dict[str, Any]:
    """Return matplotlib's color and linestyle of the nth line: ten colors per dash pattern."""
    return {
        "color": COLORS[index % COLOR_COUNT],
        "linestyle": DASHES[index // COLOR_COUNT % len(DASHES)],
    }


def assign_line_styles(
    rows: Sequence[Settings], options: FigureOptions = DEFAULT_FIGURE_OPTIONS
) -> FigureStyles:
    """Assign a color, a dash pattern and a panel (subplot) to each line of a figure.

    Colors distinguish the compared methods, and dashes and panels the other varying settings. If
    there are too few colors or dash patterns for that, each line of a panel gets the next color.

    Args:
        rows: Settings of each line.
        options: The user's options, such as the settings that get panels.

    Raises:
        ValueError: A setting of the panels does not vary.

    >>> assign_line_styles([{"strategy": s, "H": h} for s in ("fedavg", "mine") for h in "15"])[1:3]
    (['FedAvg', 'mine'], ['H = 1', 'H = 5'])
    """
    method_keys, conditions = split_comparison_keys(
        rows, [k for k in options.compared if k in rows[0]]
    )
    if unknown := [key for key in options.panels if key not in method_keys + conditions]:
        varied = ", ".join(method_keys + conditions)
        raise ValueError(f"--panel must be settings that vary ({varied}); got {unknown[0]}")
    panels = [*options.panels]
    names = options.names
    color_keys = [key for key in method_keys if key not in panels]
    dash_keys = [key for key in conditions if key not in panels]
    palette = options.palette
    # After `--only`, the one method that is left keeps its color for all conditions.
    shown = {row[palette.key] for row in rows if palette.key in row}
    is_one_method = len(palette.colors) > len(shown) == 1
    if is_one_method and not options.compared:
        dash_keys = [key for key in color_keys if key in palette.conditions] + dash_keys
        color_keys = [key for key in color_keys if key not in dash_keys]
    elif not color_keys:
        color_keys = dash_keys[:1]
        dash_keys = dash_keys[1:]
    for key in sorted(reversed(dash_keys), key=lambda key: not is_data_partition_key(key)):
        line_count = _count_combinations(rows, color_keys + dash_keys)
        is_crowded = line_count > MAX_LINES or _count_combinations(rows, dash_keys) > len(DASHES)
        # Runs that do not form a grid would get one panel each.
        if is_crowded and _count_combinations(rows, [*panels, key]) <= min(
            MAX_PANELS, len(rows) // 2
        ):
            panels = [*panels, key]
            dash_keys = [other for other in dash_keys if other != key]
    color_count = _count_combinations(rows, color_keys)
    dash_count = _count_combinations(rows, dash_keys)
    is_grid = 2 * _count_combinations(rows, color_keys + dash_keys) > color_count * dash_count
    if color_count > COLOR_COUNT or dash_count > len(DASHES) or not is_grid:
        color_keys = color_keys + dash_keys
        dash_keys = []
    colors, color_settings = _index_combinations(rows, color_keys)
    dashes, dash_settings = _index_combinations(rows, dash_keys)
    line_styles = [
        LineStyle(color, dash, names.format_settings(row, panels))
        for color, dash, row in zip(colors, dashes, rows, strict=True)
    ]
    has_methods = is_one_method or palette.key in color_keys
    methods = [*dict(zip(colors, rows, strict=True)).values()] if has_methods else []
    slots = palette.choose_colors(methods)
    # Further colors would take the dashes of the conditions.
    if not slots or (dash_keys and max(slots) >= COLOR_COUNT):
        slots = range(len(color_settings))
    return FigureStyles(
        line_styles,
        names.format_labels(color_settings) if color_keys else [""],
        [names.format_settings(row, dash_keys) for row in dash_settings],
        [
            line_styles[block[0]].panel
            for block in ComparisonKeys([], panels).group_by_condition(rows)
        ],
        _count_combinations(rows, panels[-1:]) if len(panels) > 1 else 0,
        describe_prevailing_settings(color_settings),
        slots,
        {at for at, row in enumerate(methods) if row.get(palette.key) in palette.own},
    )


def _count_combinations(rows: Sequence[Settings], keys: Sequence[str]) -> int:
    """Count the distinct combinations of values that the rows have for `keys`."""
    return len({get_row_values(row, keys) for row in rows})


def _index_combinations(
    rows: Sequence[Settings], keys: Sequence[str]
) -> tuple[list[int], list[Settings]]:
    """Number the distinct combinations of values that the rows have for `keys`.

    Returns:
        The index of each row's combination, and the settings of each combination.
    """
    numbers: dict[tuple[str, ...], int] = {}
    indices = [numbers.setdefault(get_row_values(row, keys), len(numbers)) for row in rows]
    return indices, [dict(zip(keys, values, strict=True)) for values in numbers]


def list_caption_notes(
    styles: FigureStyles, visibility: Mapping[LineStyle, bool], note: str = ""
) -> list[str]:
    """Return a figure's caption: `note`, the settings that labels omit, and the diverged lines.

    Args:
        styles: Styles and labels of all lines.
        visibility: For each drawn line, whether any part of it is within the y range. Other lines
            are listed as diverged, unless the legend already marks their color so.
        note: Sentence that explains the lines and bands; "" for none.
    """
    marked = _find_diverged_colors(styles, visibility)
    hidden = [
        style
        for style, is_visible in visibility.items()
        if not is_visible and style.color not in marked
    ]
    names = [", ".join(filter(None, [styles.format_label(style), style.panel])) for style in hidden]
    return [
        *filter(None, [note, styles.majority_note, f"diverged: {'; '.join(names)}" * any(names)])
    ]


def describe_overlapping_lines(styles: FigureStyles, curves: Sequence[Series]) -> str:
    """Return a note that names lines which coincide and so hide each other; "" if none do."""
    names: dict[tuple[str, ...], list[str]] = {}
    for style, curve in zip(styles.line_styles, curves, strict=True):
        if any(map(isfinite, curve.mean)):
            points = (f"{value:.4g}" for value in (*curve.x, *curve.mean))
            names.setdefault((style.panel, *points), []).append(styles.format_label(style))
    groups = [
        " and ".join(equal) + (f" ({panel})" if panel else "")
        for (panel, *_), equal in names.items()
        if len(equal) > 1
    ]
    if not groups:
        return ""
    text = "; ".join(groups)
    return (
        f"lines that coincide: {text}"
        if len(text) <= 2 * MAX_LABEL_CHARS
        else "many lines coincide"
    )


def describe_crosses(curves: Sequence[Series]) -> str:
    """Return the note on the marks of diverged curves; "" if there are none."""
    return "cross: a run diverged" * any(map(find_divergence_point, curves))


def _find_diverged_colors(styles: FigureStyles, visibility: Mapping[LineStyle, bool]) -> set[int]:
    """Return the indices of the colors whose lines have all diverged out of the plot's y range.

    The legend marks these colors as "(diverged)". A figure with a single color has no color legend,
    so the set is then empty.
    """
    in_view = {style.color for style, is_visible in visibility.items() if is_visible}
    return {style.color for style in visibility if len(styles.color_labels) > 1} - in_view


def add_style_legend(
    figure: Any,
    styles: FigureStyles,
    visibility: Mapping[LineStyle, bool],
    note: str = "",
    for_paper: bool = False,
) -> float:
    """Add the legend of the colors and dashes, if there is more than one line or a note.

    Args:
        figure: Matplotlib figure that has no room for a legend yet.
        styles: Styles of all lines.
        visibility: For each drawn line, whether any part of it is in view.
        note: Caption that explains the lines and bands.
        for_paper: Whether to use the line styles for print and omit the explanatory sentences,
            which then belong in the paper's caption.

    Returns:
        Height of the legend in inches, by which the figure has grown.
    """
    from matplotlib.lines import Line2D

    entries = list[tuple[dict[str, Any], str]]()
    diverged = _find_diverged_colors(styles, visibility)
    if len(styles.color_labels) > 1:
        for color in sorted({style.color for style in visibility}):
            line_kwargs = styles.build_line_kwargs(LineStyle(color), for_paper=for_paper) | {
                "markevery": None
            }
            entries.append(
                (line_kwargs, styles.color_labels[color] + DIVERGED_SUFFIX * (color in diverged))
            )
    if len(styles.dash_labels) > 1:
        for dashes in sorted({style.dashes for style in visibility}):
            entries.append(
                ({"color": "black", "linestyle": DASHES[dashes]}, styles.dash_labels[dashes])
            )
    title = "" if for_paper else "\n".join(list_caption_notes(styles, visibility, note))
    if not entries and not title:
        return 0.0
    lines = [Line2D([], [], **line_kwargs) for line_kwargs, _ in entries]
    return add_legend(figure, lines, [name for _, name in entries], title)


def save_png(figure: Any, path: Path) -> None:
    """Write a .png file; a very large figure gets fewer pixels per inch."""
    width, height = figure.get_size_inches()
    dpi = min(DPI, (MAX_PIXELS / (width * height)) ** 0.5, MAX_SIDE_PIXELS / max(width, height))
    figure.savefig(path, dpi=dpi)


def wrap_label(label: str, max_length: int = MAX_LABEL_CHARS) -> str:
    """Return a label for matplotlib, wrapped to a maximum line length."""
    lines = wrap(escaping.escape_control_characters(label), max_length, break_on_hyphens=False)
    return "\n".join(map(escaping.escape_matplotlib, lines))


def add_legend(figure: Any, lines: Sequence[Any], labels: Sequence[str], title: str = "") -> float:
    """Add a legend below the plots, in as many columns as fit, and make room for it.

    Args:
        figure: Matplotlib figure that has no room for a legend yet.
        lines: Artists that have been drawn.
        labels: Text of each line.
        title: Text above the legend's entries.

    Returns:
        Height of the legend in inches, by which the figure has grown.
    """
    from matplotlib import rcParams

    # Constrained layout keeps this place free.
    place = "outside lower center" if figure.get_layout_engine() else "lower center"
    width, height = figure.get_size_inches()
    max_chars = int(width * CHARS_PER_INCH / rcParams["font.size"])
    texts = [wrap_label(label, min(MAX_LABEL_CHARS, max_chars)) for label in labels]
    longest = max(len(line) for text in texts or [" "] for line in text.splitlines() or [""])
    title = "\n".join(wrap_label(line, max_chars) for line in title.splitlines())
    rows = ceil(len(texts) / max(1, max_chars // (longest + HANDLE_CHARS)))
    legend = figure.legend(
        lines, texts, loc=place, ncols=ceil(len(texts) / rows) if rows else 1, title=title or None,
        fontsize="small", title_fontsize="small", frameon=False, handlelength=2.6,
    )  # fmt: skip
    legend_height = legend.get_window_extent().height / figure.dpi + 2 * LEGEND_PADDING
    figure.set_size_inches(width, height + legend_height)
    return legend_height
