"""The files by_client.csv, .md and .tex: each method's scores per client and overall."""

from math import isnan
from pathlib import Path

import pandas as pd

from fedlocal.report.analysis.by_client import compute_classification_metrics
from fedlocal.report.analysis.classifier import SCORES
from fedlocal.report.analysis.comparison_keys import split_comparison_keys
from fedlocal.report.analysis.final_metrics import FinalResults, get_metric_direction
from fedlocal.report.report import Report
from fedlocal.report.runs import Group
from fedlocal.report.tabular.paper_table import Column, assemble_table, build_setting_columns
from fedlocal.report.tabular.ranked_tables import split_report_keys
from fedlocal.report.tabular.ranking import explain_marks, mark_means
from fedlocal.report.tabular.tables import write_csv

NOTES = (
    "n is the number of test examples.",
    "The test examples of the folds are pooled; scores are means over seeds.",
    "The interval of the AUC (95%, DeLong) reflects the sampling of test examples, or of their"
    " groups (Obuchowski), with the models held fixed.",
)


def write_client_table(report: Report, groups: list[Group], output_folder: Path) -> None:
    """Write each method's test scores per client and overall to by_client.csv, .md and .tex.

    Args:
        report: The report, with the display names and further footnotes.
        groups: One group per table row: a configuration's runs, restricted to one client or
            covering all clients.
        output_folder: The output folder.
    """
    rows = [group.settings for group in groups]
    comparison_keys = split_comparison_keys(rows)
    blocks = comparison_keys.group_by_condition(rows)
    keys = [*comparison_keys.conditions, *comparison_keys.method_keys]
    order = [at for block in blocks for at in block]
    rows = [rows[at] for at in order]
    scores = [compute_classification_metrics(groups[at]) for at in order]
    frame = pd.DataFrame([row | one for row, one in zip(rows, scores, strict=True)], dtype=object)
    write_csv(frame.where(frame.notna(), None), output_folder / "by_client.csv")
    names = report.figure_options.names
    finals = FinalResults([groups[at] for at in order])
    rivals = split_report_keys(report, rows).group_by_condition(rows)
    columns = build_setting_columns(rows, keys, names)
    columns.append(Column("n", [str(one["examples"]) for one in scores], [False] * len(rows)))
    for metric in SCORES:
        if not all(isnan(one[metric]) for one in scores):
            texts = [_format_score(one, metric, names.get_display_factor(metric)) for one in scores]
            # The printed score pools the folds, whereas an interval needs the score of each.
            pairs = zip(finals.summarize_metric(metric), scores, strict=True)
            samples = [sample._replace(mean=one[metric]) for sample, one in pairs]
            direction = get_metric_direction(metric, groups)
            marked = mark_means(texts, samples, rivals, direction, is_cost=False)
            columns.append(Column(names.add_unit(metric, names.format_metric(metric)), *marked))
    breaks = [order.index(block[0]) for block in blocks[1:] if len(blocks) < len(rows)]
    table = assemble_table(columns, breaks)
    notes = [*NOTES, *explain_marks(table.texts), *report.comparability_notes]
    for kind in ("md", "tex"):
        table.add_notes(notes).write(output_folder / f"by_client.{kind}")


def _format_score(scores: dict[str, float], metric: str, factor: int) -> str:
    """Format `scores[metric]` for a table cell; an AUC also gets its confidence interval.

    `factor` is 100 to show the score in percent, and 1 otherwise. A nan becomes "-".
    """
    if isnan(scores[metric]):
        return "-"
    if factor != 1:
        return f"{factor * scores[metric]:.1f}"
    if metric == "auc" and not isnan(scores["auc_low"]):
        return "{auc:.3f} [{auc_low:.3f}, {auc_high:.3f}]".format(**scores)
    return f"{scores[metric]:.{2 if metric == 'calibration_slope' else 3}f}"
