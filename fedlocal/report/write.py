"""Files of a report: tables, curves, heat map and, on request, a page."""

from pathlib import Path

from fedlocal.report.analysis.by_client import list_prediction_metrics, split_groups_by_test_client
from fedlocal.report.analysis.final_metrics import get_metric_direction
from fedlocal.report.answer.figure import TARGET_FIGURE, render_target_figure
from fedlocal.report.answer.table import build_answer
from fedlocal.report.figures.client_curves import draw_client_metric_cdf, has_client_scores
from fedlocal.report.figures.curves import draw_training_curves
from fedlocal.report.figures.heat_maps import build_heat_maps, draw_heat_maps
from fedlocal.report.figures.lines import save_png
from fedlocal.report.figures.panels import render_figure
from fedlocal.report.figures.sweep_plots import (
    CLASSIFIER_CURVES,
    add_client_panels,
    build_classifier_plot,
)
from fedlocal.report.folder import has_report, replace_report_files
from fedlocal.report.report import Report
from fedlocal.report.tabular.chosen_values import write_chosen_table
from fedlocal.report.tabular.client_table import write_client_table
from fedlocal.report.tabular.comparison import write_comparison
from fedlocal.report.tabular.for_paper import PaperTables
from fedlocal.report.tabular.published import write_published_comparison
from fedlocal.report.tabular.ranked_tables import rank_group_table, rank_target_table
from fedlocal.report.tabular.tables import (
    add_units_to_headings,
    apply_display_names,
    format_cells,
    format_table,
    mark_grown_losses,
    write_table,
)
from fedlocal.utils.checksums import digest_json
from fedlocal.utils.escaping import escape_markdown
from fedlocal.utils.reading import read_modification_time
from fedlocal.utils.run_layout import CURVES, SUMMARY
from fedlocal.utils.source_code import get_version_with_source_hash


def write_report(
    report: Report, output_folder: Path, html: bool = False, paper: PaperTables | None = None
) -> None:
    """Write a report's tables (each as .csv, .md and .tex) and figures into `output_folder`.

    Every report has the tables `summary` (a row per run) and `groups` (means over seeds), and
    curves.png. Where the runs have the data, it also has the tables `target` (cost of reaching the
    target accuracy) and `published`, clients.png (per-client results), heat.png (two swept keys)
    and warnings.md. Stored predictions add the table `by_client`, roc.png and calibration.png.
    A stated target makes target.md a ranking, and adds target.png. With `html`, report.html is
    written too, and with `paper` its comparison.

    Raises:
        FileRefused: A file that no report has written is in the way; nothing is written.
    """
    with replace_report_files(output_folder) as draft:
        _write_files(report, draft, html)
        if paper is not None and paper.comparison is not None:
            write_comparison(paper.differences, paper.comparison_keys, paper.comparison, draft)


def update_report(report: Report, output_folder: Path) -> None:
    """Write a report with the default options, unless the folder holds it already."""
    shown = (
        report.run_table.to_csv(),
        report.run_table_notes,
        report.comparability_notes,
        report.warnings,
        report.tuning and report.tuning.choices,
    )
    times = [read_modification_time(run.folder / SUMMARY) for run in report.runs]
    content = digest_json(
        {"shown": repr(shown), "times": times, "by": get_version_with_source_hash()}
    )
    if not has_report(output_folder, content):
        with replace_report_files(output_folder, content) as draft:
            _write_files(report, draft, html=False)


def _write_files(report: Report, output_folder: Path, html: bool) -> None:
    names = report.figure_options.names
    runs = format_cells(apply_display_names(report.run_table, names))
    runs = mark_grown_losses(runs, report.runs)
    write_table(
        report.run_table,
        add_units_to_headings(runs, names),
        output_folder / "summary",
        report.run_table_notes,
    )
    for stem, means, rank_table in (
        ("groups", report.group_table, rank_group_table),
        ("target", report.target_table, rank_target_table),
    ):
        if means is not None:
            texts, is_bold = rank_table(report, format_table(apply_display_names(means, names)))
            write_table(
                means,
                add_units_to_headings(texts, names),
                output_folder / stem,
                report.comparability_notes,
                add_units_to_headings(is_bold, names),
            )
    if report.has_stated_target:
        _write_ranking(report, output_folder)
    if report.tuning is not None:
        write_chosen_table(report.tuning, names, output_folder)
    if report.warnings:
        items = "".join(f"- {escape_markdown(line)}\n" for line in report.warnings)
        (output_folder / "warnings.md").write_text(items, encoding="utf-8", newline="")
    if report.published_comparisons:
        write_published_comparison(report.published_comparisons, names, output_folder)
    draw_training_curves(report.displayed_groups, output_folder / CURVES, report.figure_options)
    if has_client_scores(report.groups):
        draw_client_metric_cdf(report.groups, output_folder / "clients.png", report.figure_options)
    if parts := split_groups_by_test_client(report.displayed_groups):
        write_client_table(report, parts, output_folder)
    if "auc" in list_prediction_metrics(report.displayed_groups):
        for kind in CLASSIFIER_CURVES:
            plot = build_classifier_plot(report.displayed_groups, kind)
            if not plot.curves:
                continue
            figure_options = add_client_panels(plot, report.figure_options)
            save_png(render_figure(plot, figure_options), output_folder / f"{kind}.png")
    if report.heat_map_keys is not None:
        maps = build_heat_maps(report.heat_groups, report.heat_map_keys, report.metric, names)
        sign = get_metric_direction(report.metric, report.groups)
        is_time = report.metric.startswith("sim_seconds")
        name = names.format_metric(report.metric) if is_time else report.metric.replace("_", " ")
        label = names.add_unit(report.metric, name)
        draw_heat_maps(maps, label, output_folder / "heat.png", sign)
    if html:
        # Its graphs are built from their strategies, which need torch.
        from fedlocal.report.webpage.page import write_html_report

        write_html_report(report, output_folder / "report.html")


def _write_ranking(report: Report, output_folder: Path) -> None:
    """Write target.md as a ranking, and target.png."""
    answer = build_answer(report)
    table = answer.table.add_notes([*answer.conclusions, *report.ranking_notes])
    text = f"{escape_markdown(answer.title)}:\n\n{table.to_markdown()}"
    (output_folder / "target.md").write_text(text, encoding="utf-8", newline="")
    if figure := render_target_figure(report):
        save_png(figure, output_folder / TARGET_FIGURE)


def list_outdated_comparison_notes(report: Report, output_folder: Path) -> list[str]:
    """Return a note if the comparison.csv in `output_folder` is older than some run; else []."""
    comparison = output_folder / "comparison.csv"
    summaries = (x.folder / SUMMARY for x in report.runs)
    newest = max((path.stat().st_mtime_ns for path in summaries if path.exists()), default=0)
    if not comparison.exists() or comparison.stat().st_mtime_ns >= newest:
        return []
    return [
        f"{output_folder / 'comparison'}.* are older than some of the runs; write them again with"
        " fedlocal-report --compare"
    ]
