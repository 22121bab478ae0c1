"""Rank a report's tables of means, in the same way for HTML, Markdown and LaTeX."""

from collections.abc import Sequence

import pandas as pd

from fedlocal.report.analysis.comparison_keys import ComparisonKeys, split_comparison_keys
from fedlocal.report.analysis.final_metrics import FinalResults, get_metric_direction
from fedlocal.report.analysis.target import COST_READERS
from fedlocal.report.overrides import list_varied_keys
from fedlocal.report.report import Report
from fedlocal.report.runs import Group
from fedlocal.report.tabular.paper_table import UNITS
from fedlocal.report.tabular.ranking import mark_means

UNRANKED_COLUMNS = ("round", "local_steps", "tokens", "wall_seconds", "lr", "period")
# The texts with their marks, and whether each is bold.
RankedTable = tuple[pd.DataFrame, pd.DataFrame]


def split_report_keys(report: Report, rows: list[dict[str, str]]) -> ComparisonKeys:
    """Return the keys of the methods and of the conditions in these rows of settings."""
    compared = [key for key in report.figure_options.compared if key in list_varied_keys(rows)]
    return split_comparison_keys(rows, compared)


def rank_final_metrics(
    texts: pd.DataFrame, groups: list[Group], blocks: list[list[int]]
) -> RankedTable:
    """Rank a table with a row for each group; `blocks` has the rows of each condition."""
    texts = texts.copy()
    is_bold = texts.map(lambda _: False)
    finals = FinalResults(groups)
    for metric in {*texts} & {*finals.metrics} - {*UNRANKED_COLUMNS}:
        samples = finals.summarize_metric(metric)
        direction = get_metric_direction(metric, groups)
        marked = mark_means([*texts[metric]], samples, blocks, direction, metric in UNITS)
        texts[metric], is_bold[metric] = marked
    return texts, is_bold


def rank_group_table(report: Report, texts: pd.DataFrame) -> RankedTable:
    """Rank the texts of `report.group_table`."""
    # A method that ignores a swept key has one row, but competes under each value of that key.
    row_by_runs = {id(group.runs): row for row, group in enumerate(report.groups)}
    rows = [row_by_runs[id(group.runs)] for group in report.displayed_groups]
    settings = [group.settings for group in report.displayed_groups]
    blocks = split_report_keys(report, settings).group_by_condition(settings)
    return rank_final_metrics(texts, report.groups, [[rows[at] for at in one] for one in blocks])


def rank_target_table(report: Report, texts: pd.DataFrame) -> RankedTable:
    """Rank the texts of `report.target_table`."""
    texts = texts.copy()
    is_bold = texts.map(lambda _: False)
    finals = FinalResults(report.groups, report.target)
    for cost in {*texts} & {*COST_READERS}:
        texts[cost], is_bold[cost] = mark_target_costs(report, [*texts[cost]], finals, cost)
    return texts, is_bold


def mark_target_costs(
    report: Report, cells: Sequence[str], finals: FinalResults, cost: str
) -> tuple[list[str], list[bool]]:
    """Apply `mark_means` to one cost of reaching `finals.target`, with a cell for each group."""
    rows = [group.settings for group in finals.groups]
    # Different values of H are compared here, too.
    conditions = [key for key in split_report_keys(report, rows).conditions if key != "H"]
    blocks = ComparisonKeys([], conditions).group_by_condition(rows)
    # Without its text, a missed target does not make the only remaining cost bold.
    samples = [one._replace(text="") for one in finals.summarize_costs_to_target(cost)]
    return mark_means(cells, samples, blocks, -1, is_cost=True)
