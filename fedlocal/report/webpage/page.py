"""The self-contained page report.html, which works offline."""

from base64 import b64encode
from io import BytesIO
from pathlib import Path
from typing import Any

from fedlocal.config.per_strategy import PER_STRATEGY
from fedlocal.report.analysis.comparison_keys import describe_repeated_groups
from fedlocal.report.analysis.loss_growth import list_loss_growth_notes
from fedlocal.report.answer.figure import render_target_figure
from fedlocal.report.answer.table import build_answer
from fedlocal.report.figures.graphs import rebuild_communication_graphs
from fedlocal.report.figures.lines import DPI
from fedlocal.report.report import Report
from fedlocal.report.selection.conditions import EXPERIMENT_METHOD
from fedlocal.report.tabular.chosen_values import build_chosen_table
from fedlocal.report.tabular.published import build_published_table
from fedlocal.report.tabular.ranking import MARK_NOTES
from fedlocal.report.webpage.page_charts import (
    build_graph_charts,
    build_partition_charts,
    charts_to_json,
)
from fedlocal.report.webpage.page_curves import (
    BAND_CAPTION,
    build_curve_charts,
    build_line_styles,
    choose_initial_charts,
    list_legend_entries,
)
from fedlocal.report.webpage.page_tables import (
    render_cost_to_target_tables,
    render_group_table,
    render_heat_map_tables,
    render_paper_table,
    render_run_table,
    render_text_table,
)
from fedlocal.utils.escaping import escape_html

TEMPLATE_FOLDER = Path(__file__).with_name("page")


def check_plotly_installed() -> None:
    """Check that plotly, which the HTML report needs, is installed.

    Raises:
        ValueError: plotly is not installed.
    """
    try:
        import plotly  # noqa: F401
    except ModuleNotFoundError as error:
        raise ValueError("--html needs plotly: uv pip install 'fedlocal[report]'") from error


def write_html_report(report: Report, path: Path) -> None:
    """Write the report as a single interactive HTML file that works offline.

    The file embeds plotly.js (MIT license, about 5 MB).
    """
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
    templates.filters["json"] = charts_to_json
    names = report.figure_options.names
    groups = names.relabel_groups(report.groups)
    graphs = rebuild_communication_graphs(groups)
    graph_notes = [
        f"the graph of {label} is not drawn: {why}" for label, why in graphs.errors.items()
    ]
    settings = groups[0].settings
    shared_keys = [key for key in settings if len({one.settings[key] for one in groups}) == 1]
    shared = {
        key: names.format_value(key, settings[key]) for key in shared_keys if key != PER_STRATEGY
    }
    curves = build_curve_charts(report.displayed_groups, report.figure_options)
    published = (
        build_published_table(report.published_comparisons, names)
        if report.published_comparisons
        else None
    )
    chosen = report.tuning and build_chosen_table(report.tuning, names)
    growth_notes = list_loss_growth_notes(report.runs)
    table_notes = [note for note in report.run_table_notes if note not in growth_notes]
    page = templates.get_template("page.html").render(
        plotly=get_plotlyjs,
        runs=len(report.runs),
        groups=report.groups,
        alike=[f"{key}={value}" for key, value in shared.items() if value],
        notes=report.notes + graph_notes,
        warnings=report.warnings,
        below=describe_repeated_groups(report.displayed_groups, names) + table_notes,
        growth_notes=growth_notes,
        ranking=_render_ranking(report) if report.has_stated_target else None,
        published=published and render_text_table(published.texts, "published"),
        published_notes=published and published.notes,
        target=render_cost_to_target_tables(report),
        lines=list_legend_entries(
            build_line_styles(report.displayed_groups, report.figure_options)
        ),
        curves=curves,
        first=choose_initial_charts(report.groups, curves),
        band=BAND_CAPTION if any(group.size > 1 for group in report.groups) else "",
        heat=render_heat_map_tables(report),
        partitions=build_partition_charts(report.runs),
        graphs=build_graph_charts(graphs.layouts),
        results=render_group_table(report, [*shared_keys, EXPERIMENT_METHOD]),
        single=render_run_table(report, shared_keys),
        mark_notes=MARK_NOTES,
        chosen=chosen and render_text_table(chosen.texts, "chosen"),
        chosen_notes=chosen and chosen.notes,
    )
    path.write_text(page, encoding="utf-8", newline="")


def _render_ranking(report: Report) -> dict[str, Any]:
    """Return the texts, the table and the figure of the section with the ranking."""
    answer = build_answer(report)
    image = BytesIO()
    if figure := render_target_figure(report):
        figure.savefig(image, format="png", dpi=DPI)
    return {
        "answer": answer,
        "table": render_paper_table(answer.table, "ranking"),
        "image": b64encode(image.getvalue()).decode(),
    }
