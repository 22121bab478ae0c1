"""The self-contained page report.html, which works offline."""

from base64 import b64encode
from collections.abc import Iterable
from dataclasses import replace
from io import BytesIO
from itertools import product
from math import isnan
from pathlib import Path
from typing import Any

from fedlocal.report.analysis.metrics import (
    AXES,
    COSTS,
    choose_accuracy_metric,
    list_logged_metrics,
)
from fedlocal.report.analysis.results import TARGET_COSTS, Measure, Results, choose_target_accuracy
from fedlocal.report.disclosure import protects_clients, restrict_runs
from fedlocal.report.figures.drawing import WIDE_INCHES, draw_plot
from fedlocal.report.figures.heat_maps import (
    HeatMap,
    HeatMaps,
    build_heat_maps,
    choose_text_color,
    explain_heat_marks,
)
from fedlocal.report.figures.layout import assign_line_styles, lay_out_plot
from fedlocal.report.figures.plots import build_metric_plot
from fedlocal.report.notes.runs import note_grown_losses, note_privacy_cost_of_choice
from fedlocal.report.ranking import build_answer, build_target_plot
from fedlocal.report.report import Report
from fedlocal.report.selection.groups import group_runs, list_settings
from fedlocal.report.settings import count_combinations
from fedlocal.report.tabular.columns import (
    build_result_column,
    build_setting_columns,
    choose_measure_unit,
)
from fedlocal.report.tabular.published import build_published_table
from fedlocal.report.tabular.results import (
    build_chosen_table,
    build_cost_table,
    build_group_table,
    build_run_table,
)
from fedlocal.report.tabular.table import Cell, Table, to_html
from fedlocal.report.webpage.charts import (
    Chart,
    build_graph_charts,
    build_partition_charts,
    charts_to_json,
    describe_line,
    render_chart,
)
from fedlocal.settings.per_strategy import PER_STRATEGY
from fedlocal.utils.text import escape_html

TEMPLATE_FOLDER = Path(__file__).with_name("page")
# For each fraction, cost tables show the best accuracy that this fraction of the groups reach.
GROUP_FRACTIONS = (0.25, 0.5, 0.75, 1.0)
PRIVATE_NOTE = (
    "These runs include private ones. So the page has only settings, epsilon, and the scores on"
    " sets that hold no client's examples."
)
_OPTIONAL_SECTIONS = (
    "answer", "chosen", "warnings", "published", "costs", "heats", "partitions", "runs",
)  # fmt: skip


def check_plotly_installed() -> None:
    """Raise ValueError unless plotly, which the page needs, is installed."""
    try:
        import plotly  # noqa: F401
    except ModuleNotFoundError as error:
        raise ValueError("--html needs plotly: uv pip install 'fedlocal[report]'") from error


def write_html_report(report: Report, path: Path) -> None:
    """Write the report as one interactive file, with plotly.js (MIT license, about 5 MB)."""
    from jinja2 import Environment, FileSystemLoader, StrictUndefined
    from plotly.offline import get_plotlyjs

    templates = Environment(
        loader=FileSystemLoader(TEMPLATE_FOLDER),
        autoescape=True,
        finalize=lambda value: escape_html(value) if type(value) is str else value,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    templates.filters.update(json=charts_to_json, html=to_html)
    is_private = any(map(protects_clients, report.runs))
    report = _restrict_report(report) if is_private else report
    names = report.names
    rows = names.merge_method_keys(list_settings(report.groups))
    graphs, graph_notes = build_graph_charts(report.groups, names.format_labels(rows))
    shared = [key for key in rows[0] if rows[0][key] and count_combinations(rows, [key]) == 1]
    sections = _build_public_sections(report) if is_private else _build_all_sections(report)
    page = templates.get_template("page.html").render(
        plotly=get_plotlyjs,
        report=report,
        alike=[
            f"{key}={names.format_value(key, rows[0][key])}"
            for key in shared
            if key != PER_STRATEGY
        ],
        notes=report.notes + graph_notes,
        graphs=graphs,
        **dict.fromkeys(_OPTIONAL_SECTIONS) | sections,
    )
    path.write_text(page, encoding="utf-8", newline="")


def _restrict_report(report: Report) -> Report:
    """Return a report of what private runs may disclose, without the choices of `--best`."""
    restricted = {run.folder: run for run in restrict_runs(report.runs)}
    groups = [
        group._replace(runs=tuple(restricted[run.folder] for run in group.runs))
        for group in group_runs(report.runs, report.options.requested)
    ]
    notes = [PRIVATE_NOTE, *note_privacy_cost_of_choice(report.runs)]
    return replace(report, runs=[*restricted.values()], groups=groups, notes=notes)


def _build_public_sections(report: Report) -> dict[str, Any]:
    """Return the results and curves of a restricted report, which has no costs."""
    groups, names = report.groups, report.names
    results = Results(groups)
    keys = dict.fromkeys(["round", "epsilon", *list_logged_metrics(groups)])
    measures = [Measure(key) for key in keys]
    units = (choose_measure_unit(results, one, measures, names) for one in measures)
    columns = [*map(build_result_column, units, map(results.summarize, measures), strict=True)]
    rows = [group.settings | {"n": str(group.size)} for group in groups]
    table = Table(build_setting_columns(rows, [*rows[0]], names), columns)
    return {"results": table, "curves": build_curve_section(report, ["rounds"])}


def _build_all_sections(report: Report) -> dict[str, Any]:
    """Return the content of the page's sections, by their names in the template."""
    runs = build_run_table(report)
    image = BytesIO()
    if report.has_stated_target and (plot := build_target_plot(report)):
        draw_plot(plot, image, report.figure_options._replace(width=WIDE_INCHES))
    heats = build_page_heat_maps(report)
    published = report.published_comparisons
    varying = (one for one in runs.settings[1:] if not one.is_constant)
    return {
        "answer": report.has_stated_target and build_answer(report),
        "image": b64encode(image.getvalue()).decode(),
        "results": build_group_table(report).add_notes(report.run_table_notes),
        "chosen": report.tuned_keys and build_chosen_table(report),
        "warnings": report.warnings,
        "published": published and build_published_table(published, report.names),
        "curves": build_curve_section(report),
        "costs": build_cost_tables(report),
        "heats": heats,
        "heat_notes": explain_heat_marks(heats),
        "partitions": build_partition_charts(report.runs, report.run_keys),
        "runs": replace(runs, settings=[runs.settings[0], *varying]),
        "growth_notes": [*note_grown_losses(report.runs)],
    }


def build_curve_section(report: Report, axes: Iterable[str] = AXES) -> dict[str, Any]:
    """Return the `charts` of each metric along each axis, the `first` ones, and the `legend`.

    The page opens with accuracy and loss along local steps, since rounds may differ in length.
    """
    groups = report.displayed_groups
    styles = assign_line_styles(list_settings(groups), report.figure_options)
    charts = dict[tuple[str, str], Chart]()
    for metric, axis in product(list_logged_metrics(groups), axes):
        layout = lay_out_plot(build_metric_plot(groups, metric, axis, report.names), styles)
        if layout.lines:
            charts[metric, axis] = render_chart(layout)
    usual = choose_accuracy_metric(groups), "train_loss", "local_loss"
    wanted = [(metric, "local_steps") for metric in usual]
    legend = {style[:2]: describe_line(styles, style) for style in styles.line_styles}
    first = [[*charts].index(one) for one in wanted if one in charts][:2] or [0]
    return {"charts": [*charts.values()], "first": first, "legend": [*legend.values()]}


def build_cost_tables(report: Report) -> dict[str, Table]:
    """Return a table for each cost, with a column for the target and for other accuracies."""
    if (target := report.target) is None:
        return {}
    others = filter(None, (choose_target_accuracy(report.groups, one) for one in GROUP_FRACTIONS))
    levels = sorted({target, *(one for one in others if one.metric == target.metric)})
    return {
        cost: build_cost_table(report, [Measure(cost, level) for level in levels])
        for cost in sorted(TARGET_COSTS, key=lambda cost: cost != "bytes")
    }


def build_page_heat_maps(report: Report) -> list[HeatMaps]:
    """Return the colored maps of the report's metric, and of each standard one that varies."""
    if (keys := report.heat_map_keys) is None:
        return []
    usual = choose_accuracy_metric(report.groups), "train_loss", "test_loss", *COSTS, "wall_seconds"
    heats = list[HeatMaps]()
    for metric in dict.fromkeys([report.metric, *usual]):
        heat = build_heat_maps(report.groups, keys, metric, report.names)
        columns = (column for one in heat.maps for column in one.table.results)
        texts = {cell.text for column in columns for cell in column.cells}
        if metric == report.metric or len(texts - {""}) > 1:
            scale = heat.build_color_scale()
            heats.append(heat._replace(maps=[_color_cells(one, scale) for one in heat.maps]))
    return heats


def _color_cells(heat_map: HeatMap, scale: Any) -> HeatMap:
    from matplotlib.colors import to_hex

    def color_cell(cell: Cell, value: float) -> Cell:
        background = to_hex(scale.to_rgba(value))
        colors = f"background: {background}; color: {choose_text_color(scale, value)}"
        return cell if isnan(value) else replace(cell, colors=colors)

    pairs = zip(heat_map.table.results, zip(*heat_map.values, strict=True), strict=True)
    columns = [
        replace(one, cells=[*map(color_cell, one.cells, x, strict=True)]) for one, x in pairs
    ]
    return heat_map._replace(table=replace(heat_map.table, results=columns))
