"""Files of a report: tables, curves, heat map and, on request, a page."""

from collections.abc import Sequence
from pathlib import Path

from fedlocal.report.analysis.predictions import (
    list_prediction_metrics,
    split_groups_by_test_client,
)
from fedlocal.report.analysis.results import TARGET_COSTS, Measure
from fedlocal.report.analysis.series import Row
from fedlocal.report.figures.drawing import WIDE_INCHES, draw_plot
from fedlocal.report.figures.heat_maps import build_heat_maps, draw_heat_maps
from fedlocal.report.figures.plots import (
    CLASSIFIER_CURVES,
    build_classifier_plot,
    build_client_plot,
    draw_training_curves,
)
from fedlocal.report.folder import has_report, replace_report_files
from fedlocal.report.ranking import build_answer, build_target_plot
from fedlocal.report.report import Report
from fedlocal.report.tabular.chosen_values import build_chosen_table, tabulate_candidates
from fedlocal.report.tabular.csv_files import (
    tabulate_groups,
    tabulate_runs,
    tabulate_target_costs,
    write_csv,
)
from fedlocal.report.tabular.published import build_published_table, tabulate_published
from fedlocal.report.tabular.results import (
    PaperTables,
    build_client_table,
    build_cost_table,
    build_group_table,
    build_run_table,
)
from fedlocal.report.tabular.table import Table, to_markdown, write_table
from fedlocal.utils.files.checksums import digest_json
from fedlocal.utils.files.reading import read_modification_time
from fedlocal.utils.files.run_layout import CURVES, SUMMARY
from fedlocal.utils.source_code import get_version_with_source_hash
from fedlocal.utils.text import escape_markdown


def write_report(
    report: Report, output_folder: Path, html: bool = False, paper: PaperTables | None = None
) -> None:
    """Write a report's tables and figures; with `html` its page, and with `paper` its comparison.

    Raises:
        FileRefused: A file that no report has written is in the way; nothing is written.
    """
    with replace_report_files(output_folder) as draft:
        _write_tables(report, draft)
        _draw_figures(report, draft)
        if paper is not None and paper.comparison is not None:
            _write_formats(draft / "comparison", paper.differences, paper.comparison)
        if html:
            # Its graphs are built from their strategies, which need torch.
            from fedlocal.report.webpage.page import write_html_report

            write_html_report(report, draft / "report.html")


def update_report(report: Report, output_folder: Path) -> None:
    """Write a report with the default options, unless the folder holds it already."""
    choices = [group.choices for group in report.groups]
    shown = tabulate_runs(report.runs), report.run_table_notes, report.warnings, choices
    times = [read_modification_time(run.folder / SUMMARY) for run in report.runs]
    version = get_version_with_source_hash()
    content = digest_json({"shown": repr(shown), "times": times, "by": version})
    if not has_report(output_folder, content):
        with replace_report_files(output_folder, content) as draft:
            _write_tables(report, draft)
            _draw_figures(report, draft)


def list_outdated_comparison_notes(report: Report, output_folder: Path) -> list[str]:
    """Return a note if the comparison.csv in `output_folder` is older than some run; else []."""
    comparison = output_folder / "comparison.csv"
    summaries = (run.folder / SUMMARY for run in report.runs)
    newest = max((path.stat().st_mtime_ns for path in summaries if path.exists()), default=0)
    if not comparison.exists() or comparison.stat().st_mtime_ns >= newest:
        return []
    return [
        f"{output_folder / 'comparison'}.* are older than some of the runs; write them again with"
        " fedlocal-report --compare"
    ]


def _write_tables(report: Report, folder: Path) -> None:
    table = build_run_table(report).add_notes(report.run_table_notes)
    rows = tabulate_runs(report.runs, report.run_keys)
    _write_formats(folder / "summary", rows, table, table.drop_constant_columns())
    table = build_group_table(report).add_notes(report.comparability_notes)
    rows = tabulate_groups(report.groups)
    _write_formats(folder / "groups", rows, table, table.drop_constant_columns())
    if report.target is not None:
        table = build_cost_table(report, [Measure(cost, report.target) for cost in TARGET_COSTS])
        rows = tabulate_target_costs(report.groups, report.target)
        _write_formats(folder / "target", rows, table.add_notes(report.comparability_notes))
    if report.has_stated_target:
        answer = build_answer(report)
        table = answer.table.add_notes([*answer.conclusions, *report.ranking_notes])
        text = f"{escape_markdown(answer.title)}:\n\n{to_markdown(table)}"
        (folder / "target.md").write_text(text, encoding="utf-8", newline="")
    if report.tuned_keys:
        # The candidates would not fit a page.
        tables = build_chosen_table(report), build_chosen_table(report, with_candidates=False)
        _write_formats(folder / "chosen_values", tabulate_candidates(report.groups), *tables)
    if published := report.published_comparisons:
        table = build_published_table(published, report.names)
        _write_formats(folder / "published", tabulate_published(published), table)
    if parts := split_groups_by_test_client(report.displayed_groups):
        table, rows = build_client_table(report, parts)
        _write_formats(folder / "by_client", rows, table)
    if report.warnings:
        items = "".join(f"- {escape_markdown(line)}\n" for line in report.warnings)
        (folder / "warnings.md").write_text(items, encoding="utf-8", newline="")


def _write_formats(
    stem: Path, rows: Sequence[Row], table: Table, printed: Table | None = None
) -> None:
    """Write `rows` as .csv, and `table` as .md and, unless `printed` replaces it, as .tex."""
    write_csv(rows, stem.with_suffix(".csv"))
    write_table(table, stem.with_suffix(".md"))
    write_table(printed or table, stem.with_suffix(".tex"))


def _draw_figures(report: Report, folder: Path) -> None:
    groups = report.displayed_groups
    options = report.figure_options
    draw_training_curves(groups, folder / CURVES, options)
    plots = {"clients": build_client_plot(report.groups, report.names)}
    if "auc" in list_prediction_metrics(groups):
        plots |= {kind: build_classifier_plot(groups, kind) for kind in CLASSIFIER_CURVES}
    for name, plot in plots.items():
        if plot.curves:
            draw_plot(plot, folder / f"{name}.png", options)
    if report.has_stated_target and (found := build_target_plot(report)):
        draw_plot(found, folder / "target.png", options._replace(width=WIDE_INCHES))
    if report.heat_map_keys is not None:
        maps = build_heat_maps(report.groups, report.heat_map_keys, report.metric, report.names)
        draw_heat_maps(maps, folder / "heat.png")
