"""Heat maps of a final metric, averaged over seeds, over two keys of a sweep; and heat.png."""

from collections.abc import Sequence
from math import ceil, isfinite, isnan, nan
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.report.analysis.metrics import choose_accuracy_metric, get_final_metric
from fedlocal.report.analysis.results import get_metric_direction
from fedlocal.report.figures.drawing import save_png, wrap_label
from fedlocal.report.names import DEFAULT_NAMES, DisplayNames
from fedlocal.report.selection.columns import find_per_method_keys
from fedlocal.report.selection.groups import Caveat, Group, list_runs, list_settings
from fedlocal.report.settings import (
    STRATEGY,
    Settings,
    count_combinations,
    get_row_values,
    group_rows,
    list_varied_keys,
    shorten_keys,
)
from fedlocal.report.tabular.csv_files import compute_column_statistics
from fedlocal.report.tabular.table import Cell, Column, Table, build_cell
from fedlocal.utils.text import is_number

# Default keys of the rows and columns, if both vary.
DEFAULT_AXIS_KEYS = ("K", "H")
# Size limits: a search over real numbers would give an unreadable cell or map per run.
MAX_SIDE = 40
MAX_MAPS = 40
MAPS_PER_ROW = 4
# Maximum characters per line in row and column labels.
ROW_LABEL_CHARS = 50
COLUMN_LABEL_CHARS = 12
# Character width and line height in inches.
CHAR_WIDTH = 0.09
LINE_HEIGHT = 0.18


class HeatMap(NamedTuple):
    """A map's title, its table with the rows' values as the setting, and its means, or nan."""

    title: str
    table: Table
    values: list[list[float]]


class HeatMaps(NamedTuple):
    """The maps of a metric, which share their rows, their columns and their color scale.

    Attributes:
        label: Name of the metric.
        keys: Names of the keys of the rows and of the columns.
        maps: A map for each combination of the other settings.
        direction: -1 if smaller values are better; better values are brighter.
    """

    label: str
    keys: Sequence[str]
    maps: list[HeatMap]
    direction: int

    def build_color_scale(self) -> Any:
        """Return the matplotlib object that maps the values to their colors."""
        from matplotlib.cm import ScalarMappable
        from matplotlib.colors import Normalize

        rows = (row for heat_map in self.maps for row in heat_map.values)
        values = [value for row in rows for value in row if isfinite(value)] or [0, 1]
        colors = "viridis_r" if self.direction < 0 else "viridis"
        return ScalarMappable(Normalize(min(values), max(values)), colors)


def choose_text_color(scale: Any, value: float) -> str:
    """Return the color in which the text of a cell can be read."""
    red, green, blue, _ = scale.to_rgba(value)
    return "black" if isnan(value) or red + 2 * green + blue > 1.8 else "white"


def choose_heat_map_keys(
    groups: list[Group], names: DisplayNames, requested: str | None
) -> tuple[tuple[str, str] | None, list[str]]:
    """Return the keys of the rows and columns, or None for no map; and a note on skipped maps.

    Without `--heat`, they are K and H if both vary, and otherwise the two keys with the most
    values, but none that is set per method.

    Raises:
        ValueError: The `requested` text does not name two keys that vary, or gives too many maps.
    """
    rows = list_settings(groups) if requested else names.merge_method_keys(list_settings(groups))
    varied = list_varied_keys(rows)
    if requested is not None:
        full_keys = {x: key for key, short in shorten_keys(varied).items() for x in (key, short)}
        found = [full_keys.get(part.strip(), "") for part in requested.split(",")]
        if len(found) != 2 or not all(found) or found[0] == found[1]:
            raise ValueError(
                "--heat must be two of the keys that differ between the runs, KEY,KEY, got"
                f" {requested!r}; the keys that differ are {', '.join(varied) or 'none'}"
            )
    else:
        per_method = find_per_method_keys(rows)
        if len(varied := [key for key in varied if key not in per_method]) < 2:
            return None, []
        most_varied = sorted(varied, key=lambda key: -count_combinations(rows, [key]))[:2]
        found = sorted(most_varied, key=varied.index)
        if {*DEFAULT_AXIS_KEYS} <= {*varied}:
            found = DEFAULT_AXIS_KEYS
    keys = found[0], found[1]
    rows, facets, _ = _split_heat_map_keys(groups, keys, names)
    height, width, count = (count_combinations(rows, one) for one in (keys[:1], keys[1:], facets))
    if max(height, width) > MAX_SIDE or count > MAX_MAPS:
        problem = (
            f"{count} heat maps of {height} x {width} over {', '.join(keys)} are too many to look"
            f" at; at most {MAX_MAPS} of {MAX_SIDE} x {MAX_SIDE} are drawn"
        )
        if requested:
            raise ValueError(problem)
        return None, [problem]
    if not requested and 2 * len(groups) < (cells := height * width * count):
        axes = ",".join(shorten_keys(keys).values())
        return None, [
            f"no heat map, as only {len(groups)} of {cells} cells over {axes} would have a run;"
            f" --heat {axes} draws it"
        ]
    return keys, []


def choose_heat_map_metric(groups: list[Group], requested: str | None = None) -> str:
    """Return the metric of `--metric`, else the accuracy or a loss; ValueError if no run has it."""
    runs = list_runs(groups)
    if requested is None:
        usual = choose_accuracy_metric(groups), "train_loss", "local_loss"
        defined = (key for key in usual for run in runs if get_final_metric(run, key) is not None)
        return next(defined, "train_loss")
    items = (item for run in runs for item in run.summary.items())
    known = dict.fromkeys(key for key, value in items if type(value) in (int, float))
    if requested not in known:
        raise ValueError(f"--metric must be one of {', '.join(known)}, got {requested!r}")
    return requested


def build_heat_maps(
    groups: list[Group], keys: tuple[str, str], metric: str, names: DisplayNames = DEFAULT_NAMES
) -> HeatMaps:
    """Build a heat map of `metric` over two `keys` for each combination of the other settings."""
    rows, facets, per_cell = _split_heat_map_keys(groups, keys, names)
    titles = names.format_labels([{key: row[key] for key in facets} for row in rows])
    y_values, x_values = (_sort_axis_values([row[key] for row in rows]) for key in keys)
    key_names = [*names.format_keys(keys).values()]
    corner = f"{key_names[0]} ↓  {key_names[1]} →"
    labels = Column.from_texts(corner, (names.format_value(keys[0], y) for y in y_values))
    maps = list[HeatMap]()
    for indices in group_rows(rows, facets).values():
        cells = {at: _build_cell(groups[at], metric, names) for at in indices}
        found = {get_row_values(rows[at], keys): cell for at, cell in cells.items()}
        grid = [[found.get((y, x), (nan, Cell(""))) for x in x_values] for y in y_values]
        columns = [
            Column(names.format_value(keys[1], x), [row[at][1] for row in grid])
            for at, x in enumerate(x_values)
        ]
        used = [key for key in per_cell if any(rows[at][key] for at in indices)]
        own = ", ".join(shorten_keys(used).values())
        parts = titles[indices[0]] if facets else "", own and f"each with its own {own}"
        title = "; ".join(filter(None, parts))
        maps.append(HeatMap(title, Table([labels], columns), [[x for x, _ in row] for row in grid]))
    direction = get_metric_direction(metric, groups)
    return HeatMaps(names.format_heading(metric), key_names, maps, direction)


def _split_heat_map_keys(
    groups: list[Group], axis_keys: Sequence[str], names: DisplayNames
) -> tuple[list[Settings], list[str], list[str]]:
    """Return the groups' settings, the keys that give separate maps, and those set per method.

    A method is named by `strategy` alone, unless that changes another key of the axes.
    """
    rows = list_settings(groups)
    merged = names.merge_method_keys(rows)
    others = [key for key in axis_keys if key != STRATEGY]
    pairs = zip(merged, rows, strict=True)
    if all(new.get(key) == old[key] for new, old in pairs for key in others):
        rows = merged
    per_cell = [key for key in find_per_method_keys(rows) if key not in axis_keys]
    facets = [key for key in list_varied_keys(rows) if key not in (*axis_keys, *per_cell)]
    return rows, facets, per_cell


def _build_cell(group: Group, metric: str, names: DisplayNames) -> tuple[float, Cell]:
    values = [get_final_metric(run, metric) for run in group.runs]
    if (mean := compute_column_statistics({metric: values})[metric]) is None:
        return nan, Cell("")
    mean *= names.get_display_factor(metric)
    text = "diverged" if isnan(mean) else f"{mean:#.3g}".rstrip(".")
    return mean, build_cell(text, group.collect_caveats())


def _sort_axis_values(values: list[str]) -> list[str]:
    """Return the distinct values: in ascending order if all are numbers or unset."""
    distinct = [*dict.fromkeys(values)]
    is_numeric = all(map(is_number, filter(None, distinct)))
    return sorted(distinct, key=lambda value: float(value or "-inf")) if is_numeric else distinct


def draw_heat_maps(heat: HeatMaps, path: Path) -> None:
    """Save the heat maps as one PNG; cells without a run stay empty."""
    from matplotlib.figure import Figure

    first = heat.maps[0].table
    y_labels = [wrap_label(cell.text, ROW_LABEL_CHARS) for cell in first.settings[0].cells]
    x_labels = [wrap_label(column.heading, COLUMN_LABEL_CHARS) for column in first.results]
    (y_width, y_height), (x_width, x_height) = map(_estimate_text_size, (y_labels, x_labels))
    width = max(3.2, 1.2 + y_width + max(0.7, x_width + 0.15) * len(x_labels))
    titles = [wrap_label(one.title, int(width / CHAR_WIDTH)) for one in heat.maps]
    margins = 0.8 + _estimate_text_size(titles)[1] + x_height
    height = max(2.4, margins + max(0.5, y_height + 0.1) * len(y_labels))
    columns = min(MAPS_PER_ROW, len(heat.maps))
    rows = ceil(len(heat.maps) / columns)
    figure = Figure(figsize=(width * columns + 1, height * rows), layout="constrained")
    grid: Any = figure.subplots(rows, columns, squeeze=False)
    scale = heat.build_color_scale()
    for panel in grid.flat[len(heat.maps) :]:
        panel.axis("off")
    for panel, (_, table, values), title in zip(grid.flat, heat.maps, titles, strict=False):
        panel.imshow(values, cmap=scale.cmap, norm=scale.norm, aspect="auto")
        panel.set_title(title, fontsize="small")
        panel.set_xticks(range(len(x_labels)), x_labels)
        panel.set_yticks(range(len(y_labels)), y_labels)
        panel.set(ylabel=wrap_label(heat.keys[0]), xlabel=wrap_label(heat.keys[1]))
        for x, column in enumerate(table.results):
            for y, cell in enumerate(column.cells):
                color = choose_text_color(scale, values[y][x])
                panel.text(x, y, str(cell), ha="center", va="center", color=color, fontsize="small")
    figure.colorbar(scale, ax=grid, label=wrap_label(heat.label), shrink=0.8)
    if notes := explain_heat_marks([heat]):
        chars = int(figure.get_figwidth() / CHAR_WIDTH)
        figure.supxlabel("\n".join(wrap_label(note, chars) for note in notes), fontsize="small")
    save_png(figure, path)


def explain_heat_marks(heats: Sequence[HeatMaps]) -> list[str]:
    """Return the notes on the marks in some maps."""
    marks = {mark for heat in heats for one in heat.maps for mark in one.table.collect_marks()}
    return [f"{one.mark}: {one.meaning}" for one in Caveat if one.mark in marks]


def _estimate_text_size(texts: list[str]) -> tuple[float, float]:
    """Estimate the maximum width and height of the texts in inches."""
    lines = [text.split("\n") for text in texts]
    longest = max(len(one) for some in lines for one in some)
    return CHAR_WIDTH * longest, LINE_HEIGHT * max(map(len, lines))
