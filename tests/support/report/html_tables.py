"""Read the tables of a report's page."""

import html
import re

from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.runs import read_runs


def cells(table: str) -> list[list[str]]:
    rows = re.findall("<tr>(.*?)</tr>", table, re.DOTALL)
    return [list(map(html.unescape, re.findall("<t[hd][^>]*>(.*?)</t[hd]>", row))) for row in rows]


def bold(table: str) -> set[tuple[int, int]]:
    """Row and column of the bold cells, from 0."""
    styles = re.findall("([^{}]*){\\s*font-weight: bold;", table)
    return {(int(r), int(c)) for r, c in re.findall("row(\\d+)_col(\\d+)", "".join(styles))}


def report(folder, **options):
    return build_report(read_runs([folder]), ReportOptions(**options))
