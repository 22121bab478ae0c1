"""Read the tables of a report."""

import html
import re

import pandas as pd

from fedlocal import read_runs
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.tabular.csv_files import tabulate_groups, tabulate_runs, tabulate_target_costs
from fedlocal.report.tabular.table import to_html


def cells(table) -> list[list[str]]:
    """Headings and rows of a table, or of its HTML."""
    rows = re.findall(
        "<tr[^>]*>(.*?)</tr>", table if isinstance(table, str) else to_html(table), re.DOTALL
    )
    return [list(map(html.unescape, re.findall("<t[hd][^>]*>(.*?)</t[hd]>", row))) for row in rows]


def bold(table) -> set[tuple[int, int]]:
    """Row and column of the bold cells, from 0."""
    return {
        (y, x) for y, row in enumerate(table.rows) for x, cell in enumerate(row) if cell.is_bold
    }


def read_texts(table) -> pd.DataFrame:
    """The texts of a table with their marks."""
    return pd.DataFrame({column.heading: [*map(str, column.cells)] for column in table.columns})


def read_bold(table) -> pd.DataFrame:
    """Whether each cell is bold."""
    return pd.DataFrame(
        {one.heading: [cell.is_bold for cell in one.cells] for one in table.columns}
    )


def report(folder, **options):
    return build_report(read_runs([folder]), ReportOptions(**options))


def read_numbers(found, name) -> pd.DataFrame:
    """The rows of a report's summary.csv, groups.csv or target.csv."""
    if name == "target":
        return pd.DataFrame(tabulate_target_costs(found.groups, found.target), dtype=object)
    rows = tabulate_groups(found.groups) if name == "groups" else tabulate_runs(found.runs)
    return pd.DataFrame(rows, dtype=object)
