"""Give each line its color, dashes and panel; a method keeps its color in all figures."""

from collections.abc import Collection, Mapping, Sequence
from itertools import count
from types import MappingProxyType
from typing import NamedTuple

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
