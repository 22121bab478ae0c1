"""The files by_client.csv, .md and .tex: each method's scores per client and overall."""

from math import isnan
from pathlib import Path

import pandas as pd

from fedlocal.report.analysis.by_client import compute_classification_metrics
from fedlocal.report.analysis.classifier import SCORES
from fedlocal.report.analysis.comparison_keys import split_comparison_keys
from fedlocal.report.analysis.loss_growth import choose_growth_mark
from fedlocal.report.printing import DisplayNames
from fedlocal.report.runs import Group
from fedlocal.report.tabular.paper_table import Column, assemble_table, build_setting_columns
from fedlocal.report.tabular.tables import write_csv

NOTES = (
    "n is the number of test examples.",
    "The test examples of the folds are pooled; scores are means over seeds.",
    "The interval of the AUC (95%, DeLong) reflects the sampling of test examples, with the models"
    " held fixed.",
)


def write_client_table(
    groups: list[Group], names: DisplayNames, output_folder: Path, notes: list[str]
) -> None:
    """Write each method's test scores per client and overall to by_client.csv, .md and .tex.

    Args:
        groups: One group per table row: a configuration's runs, restricted to one client or
            covering all clients.
        names: Display names and units.
        output_folder: The output folder.
        notes: Footnotes to add to the standard ones.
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
    marks = [choose_growth_mark(groups[at].runs) for at in order]
    no_bold = [False] * len(rows)
    columns = build_setting_columns(rows, keys, names)
    columns.append(Column("n", [str(one["examples"]) for one in scores], no_bold))
    for metric in SCORES:
        if not all(isnan(one[metric]) for one in scores):
            texts = [_format_score(one, metric, names.get_display_factor(metric)) for one in scores]
            texts = [text + mark for text, mark in zip(texts, marks, strict=True)]
            columns.append(
                Column(names.add_unit(metric, names.format_metric(metric)), texts, no_bold)
            )
    breaks = [order.index(block[0]) for block in blocks[1:] if len(blocks) < len(rows)]
    table = assemble_table(columns, breaks)._replace(notes=[*NOTES, *notes])
    for kind in ("md", "tex"):
        table.write(output_folder / f"by_client.{kind}")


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
