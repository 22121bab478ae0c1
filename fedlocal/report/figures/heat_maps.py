"""Heat maps of a final metric, averaged over seeds, over two keys of a sweep; and heat.png."""

from collections.abc import Sequence
from math import ceil, isfinite, isnan
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.report.analysis.caveats import Caveat, format_marks, list_caveats
from fedlocal.report.analysis.comparable import choose_accuracy_metric
from fedlocal.report.analysis.comparison_keys import find_per_method_keys, get_row_values
from fedlocal.report.figures.lines import save_png, wrap_label
from fedlocal.report.overrides import shorten_keys
from fedlocal.report.printing import DEFAULT_NAMES, DisplayNames
from fedlocal.report.runs import Group
from fedlocal.report.selection.groups import list_varied_settings
from fedlocal.report.tabular.ranking import append_marks
from fedlocal.report.tabular.tables import compute_column_statistics, get_final_metric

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


class Cell(NamedTuple):
    """One cell of a heat map: the final metric of a group of runs.

    Attributes:
        value: Mean over the seeds; nan where one diverged.
        text: Mean with three digits, or "diverged".
    """

    value: float
    text: str


class HeatMap(NamedTuple):
    """The contents of a heat map of one metric over two swept settings.

    Attributes:
        title: Text with the values that the remaining swept settings have in this map.
        row_key: Short name of the rows' key.
        column_key: Short name of the columns' key.
        rows: Values of the row key.
        columns: Values of the column key.
        cells: Metrics by row and column; None without a run.
    """

    title: str
    row_key: str
    column_key: str
    rows: list[str]
    columns: list[str]
    cells: list[list[Cell | None]]


def choose_heat_map_keys(groups: list[Group], requested: str | None) -> tuple[str, str] | None:
    """Choose the two swept config keys for the rows and columns of a heat map.

    Without a request, these are K (clients) and H (local steps) if both vary, and otherwise the two
    keys with the most distinct values. Keys that are set per method, such as a tuned learning rate,
    are not chosen automatically.

    Args:
        groups: All groups of a report.
        requested: The value of `--heat`, "KEY,KEY"; or None.

    Returns:
        (row key, column key); None if nothing is requested and fewer than two keys vary.

    Raises:
        ValueError: `requested` does not name two keys that vary.
    """
    keys = list_varied_settings(groups)
    if requested is not None:
        return _parse_axis_keys(requested, keys)
    per_method = _find_per_cell_keys(groups, ())
    keys = [key for key in keys if key not in per_method]
    if len(keys) < 2:
        return None
    if all(key in keys for key in DEFAULT_AXIS_KEYS):
        return DEFAULT_AXIS_KEYS
    count = {key: len({group.settings[key] for group in groups}) for key in keys}
    most_varied = sorted(keys, key=lambda key: -count[key])[:2]
    first, second = sorted(most_varied, key=keys.index)
    return first, second


def build_heat_maps(
    groups: list[Group], keys: tuple[str, str], metric: str, names: DisplayNames = DEFAULT_NAMES
) -> list[HeatMap]:
    """Build a heat map of `metric` over two `keys` for each combination of the other settings."""
    titles = names.format_labels(_select_heat_map_facet_settings(groups, keys))
    rows, columns = (
        _sort_distinct_axis_values([group.settings[key] for group in groups]) for key in keys
    )
    key_names = names.format_keys(keys)
    row_labels = [names.format_value(keys[0], value) for value in rows]
    column_labels = [names.format_value(keys[1], value) for value in columns]
    per_cell = shorten_keys(_find_per_cell_keys(groups, keys))
    maps: list[HeatMap] = []
    for title in dict.fromkeys(titles):
        map_groups = [group for group, other in zip(groups, titles, strict=True) if other == title]
        cell_by_values = {
            get_row_values(one.settings, keys): _build_cell(one, metric, names)
            for one in map_groups
        }
        cells = [[cell_by_values.get((row, column)) for column in columns] for row in rows]
        used = (name for key, name in per_cell.items() if any(x.settings[key] for x in map_groups))
        per_method = ", ".join(used)
        parts = [title] * (len(set(titles)) > 1) + [f"each with its own {per_method}"] * bool(
            per_method
        )
        full_title = "; ".join(parts)
        maps.append(
            HeatMap(
                full_title, key_names[keys[0]], key_names[keys[1]], row_labels, column_labels, cells
            )
        )
    return maps


def explain_skipped_heat_maps(
    groups: list[Group], keys: tuple[str, str], needs_half_filled: bool
) -> str:
    """Return a message if the heat maps would be too large, too many or too sparse; else "".

    Args:
        groups: All groups of a report.
        keys: Keys of the rows and columns.
        needs_half_filled: Whether to skip the maps if fewer than half of their cells have a run.
    """
    rows, columns = (len({group.settings[key] for group in groups}) for key in keys)
    others = {str(one) for one in _select_heat_map_facet_settings(groups, keys)}
    if max(rows, columns) <= MAX_SIDE and len(others) <= MAX_MAPS:
        cells = rows * columns * len(others)
        if not needs_half_filled or 2 * len(groups) >= cells:
            return ""
        axes = ",".join(shorten_keys(list(keys)).values())
        return (
            f"no heat map, as only {len(groups)} of {cells} cells over {axes} would have a run;"
            f" --heat {axes} draws it"
        )
    return (
        f"{len(others)} heat maps of {rows} x {columns} over {', '.join(keys)} are too many to"
        f" look at; at most {MAX_MAPS} of {MAX_SIDE} x {MAX_SIDE} are drawn"
    )


def _select_heat_map_facet_settings(
    groups: list[Group], axis_keys: tuple[str, str]
) -> list[dict[str, str]]:
    """Return, for each group of runs, the swept settings that decide which heat map it is in.

    These are the varying settings other than the two axes, `axis_keys`, and other than those set
    per method, such as a tuned learning rate.
    """
    left_out = (*axis_keys, *_find_per_cell_keys(groups, axis_keys))
    varied = [key for key in list_varied_settings(groups) if key not in left_out]
    return [{key: group.settings[key] for key in varied} for group in groups]


def _find_per_cell_keys(groups: list[Group], axes: Sequence[str]) -> list[str]:
    """Return the config keys, besides `axes`, that may differ between the cells of one heat map.

    These keys are set per method instead of swept, such as a tuned learning rate, so their values
    get no separate maps.
    """
    return [
        key for key in find_per_method_keys([group.settings for group in groups]) if key not in axes
    ]


def choose_default_heat_map_metric(groups: list[Group]) -> str:
    """Return the name of the metric that a heat map shows without `--metric`.

    It is the first of accuracy, `train_loss` and `local_loss` for which any run has a final value.
    """
    runs = [run for group in groups for run in group.runs]
    metrics = choose_accuracy_metric(groups), "train_loss", "local_loss"
    defined = (
        key for key in metrics if any(get_final_metric(run, key) is not None for run in runs)
    )
    return next(defined, "train_loss")


def _parse_axis_keys(text: str, keys: list[str]) -> tuple[str, str]:
    """Parse `--heat` into (row key, column key); raise ValueError unless both are in `keys`."""
    full_keys = {short: key for key, short in shorten_keys(keys).items()} | {
        key: key for key in keys
    }
    requested = [full_keys.get(part.strip(), "") for part in text.split(",")]
    if len(requested) != 2 or not all(requested) or requested[0] == requested[1]:
        raise ValueError(
            f"--heat must be two of the keys that differ between the runs, KEY,KEY, got {text!r};"
            f" the keys that differ are {', '.join(keys) or 'none'}"
        )
    return requested[0], requested[1]


def _build_cell(group: Group, metric: str, names: DisplayNames) -> Cell | None:
    """Build the cell with a group's mean final metric; None if a run lacks the metric."""
    value = compute_column_statistics({"": [get_final_metric(run, metric) for run in group.runs]})[
        ""
    ]
    if value is None:
        return None
    value *= names.get_display_factor(metric)
    if isnan(value):
        return Cell(value, "diverged")
    return Cell(value, append_marks(f"{value:#.3g}".rstrip("."), format_marks(list_caveats(group))))


def _sort_distinct_axis_values(values: list[str]) -> list[str]:
    """Return a setting's distinct values in the order for a heat map axis.

    Numbers are sorted in ascending order, after "" (unset). If any other text occurs, all values
    keep their order of appearance.
    """
    distinct = list(dict.fromkeys(values))
    try:
        return sorted(distinct, key=lambda value: float(value or "-inf"))
    except ValueError:
        return distinct


def choose_color_map(metric_direction: int) -> str:
    """Return the name of the matplotlib color map in which better values are brighter.

    `metric_direction` is -1 if smaller values of the metric are better.
    """
    return "viridis_r" if metric_direction < 0 else "viridis"


def draw_heat_maps(
    maps: list[HeatMap], metric_label: str, path: Path, metric_direction: int = 0
) -> None:
    """Save the heat maps as one PNG with a shared color scale; cells without a run stay empty.

    `metric_label` is the text of the color bar. `metric_direction` is -1 if smaller values are
    better.
    """
    from matplotlib.figure import Figure

    columns = min(MAPS_PER_ROW, len(maps))
    rows = ceil(len(maps) / columns)
    # All maps have the same rows and columns.
    row_label_width, row_label_height = _estimate_text_size(
        [wrap_label(name, ROW_LABEL_CHARS) for name in maps[0].rows]
    )
    column_width, column_label_height = _estimate_text_size(
        [wrap_label(name, COLUMN_LABEL_CHARS) for name in maps[0].columns]
    )
    width = max(3.2, 1.2 + row_label_width + max(0.7, column_width + 0.15) * len(maps[0].columns))
    titles = [wrap_label(one.title, int(width / CHAR_WIDTH)) for one in maps]
    title_height = _estimate_text_size(titles)[1]
    height = max(
        2.4,
        0.8
        + title_height
        + column_label_height
        + max(0.5, row_label_height + 0.1) * len(maps[0].rows),
    )
    figure = Figure(figsize=(width * columns + 1, height * rows), layout="constrained")
    grid: Any = figure.subplots(rows, columns, squeeze=False)
    values = [c.value for one in maps for row in one.cells for c in row if c and isfinite(c.value)]
    low, high = (min(values), max(values)) if values else (0.0, 1.0)
    for plot in grid.flat[len(maps) :]:
        plot.axis("off")
    images = [
        _draw_heat_map(plot, one, low, high, metric_direction)
        for plot, one in zip(grid.flat, maps, strict=False)
    ]
    for plot, title in zip(grid.flat, titles, strict=False):
        plot.set_title(title, fontsize="small")
    figure.colorbar(images[0], ax=grid, label=metric_label, shrink=0.8)
    texts = "".join(cell.text for one in maps for row in one.cells for cell in row if cell)
    if notes := [f"{one.mark}: {one.meaning}" for one in Caveat if one.mark in texts]:
        lines = (wrap_label(note, int(figure.get_figwidth() / CHAR_WIDTH)) for note in notes)
        figure.supxlabel("\n".join(lines), fontsize="small")
    save_png(figure, path)


def _estimate_text_size(texts: list[str]) -> tuple[float, float]:
    """Estimate the maximum width and height of the texts in inches."""
    lines = [text.split("\n") for text in texts]
    return CHAR_WIDTH * max(len(one) for some in lines for one in some), LINE_HEIGHT * max(
        map(len, lines)
    )


def _draw_heat_map(
    plot: Any, heat_map: HeatMap, low: float, high: float, metric_direction: int
) -> Any:
    """Draw one annotated heat map with colors from `low` to `high`, and return its image.

    `metric_direction` is -1 if smaller values are better.
    """
    values = [[cell.value if cell else float("nan") for cell in row] for row in heat_map.cells]
    image = plot.imshow(
        values, cmap=choose_color_map(metric_direction), vmin=low, vmax=high, aspect="auto"
    )
    plot.set_xticks(
        range(len(heat_map.columns)),
        [wrap_label(name, COLUMN_LABEL_CHARS) for name in heat_map.columns],
    )
    plot.set_yticks(
        range(len(heat_map.rows)), [wrap_label(name, ROW_LABEL_CHARS) for name in heat_map.rows]
    )
    plot.set(xlabel=wrap_label(heat_map.column_key), ylabel=wrap_label(heat_map.row_key))
    for i, row in enumerate(heat_map.cells):
        for j, cell in enumerate(row):
            if cell:
                is_bright = (cell.value > (low + high) / 2) != (metric_direction < 0)
                needs_dark_text = is_bright or not isfinite(cell.value)
                color = "black" if needs_dark_text else "white"
                plot.text(j, i, cell.text, ha="center", va="center", color=color, fontsize="small")
    return image
