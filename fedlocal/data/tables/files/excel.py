"""Convert the sheet of an Excel workbook that holds the table to CSV."""

import re
from importlib import import_module
from itertools import accumulate
from pathlib import Path
from typing import Any
from zipfile import ZipFile

from fedlocal.utils.reading import FileRefused, wrap_parse_errors


def require_reader_package(path: Path, package: str) -> None:
    """Raise ModuleNotFoundError with install advice if the package that reads `path` is missing."""
    try:
        import_module(package)
    except ModuleNotFoundError as error:
        needs = f"{path} needs {package}: uv pip install 'fedlocal[tables]'"
        raise ModuleNotFoundError(needs) from error


def convert_sheet_to_csv(path: Path, sheet_name: str | None) -> tuple[bytes, list[int], str, str]:
    """Convert worksheet `sheet_name` to CSV; None selects the first sheet that looks like a table.

    Returns:
        The CSV content in UTF-8; the CSV line at which each worksheet row starts; the worksheet's
        name; and a log note on which sheet was read, or "" if only one has content.
    """
    import pandas as pd

    require_reader_package(path, "openpyxl")
    with wrap_parse_errors(path, "an .xlsx file", "save it as CSV"):
        sheets = pd.read_excel(path, None, header=None, dtype=object, keep_default_na=False)
        if _has_merged_cells(path):
            _fill_merged_cells(path, sheets)
        filled = {each: sheet for each, sheet in sheets.items() if sheet.size}
        sheet_name = sheet_name or max(
            filled, key=lambda each: _is_table(filled[each]), default=None
        )
        if sheet_name is None or sheet_name not in filled:
            raise FileRefused(
                f"{path}: holds no table" + f" in a sheet {sheet_name}" * bool(sheet_name)
            )
        text = (
            filled[sheet_name]
            .map(_pad_three_decimal_float)
            .to_csv(None, index=False, header=False, lineterminator="\n")
            .encode()
        )
    rows = (" ".join(map(str, [*row, ""])).encode() for row in filled[sheet_name].to_numpy())
    starts = [*accumulate((len(row.splitlines()) for row in rows), initial=1)]
    return text, starts, sheet_name, f"sheet {sheet_name} of {len(filled)}" * (len(filled) > 1)


def _pad_three_decimal_float(cell: Any) -> Any:
    """Rewrite a float with exactly three decimals, such as 1.234, as the string "1.2340".

    The CSV parser could otherwise take the point for a thousands separator. Other cells are
    returned unchanged.
    """
    if isinstance(cell, float) and re.fullmatch(r"-?\d+\.\d{3}", str(cell)):
        return f"{cell}0"
    return cell


def _has_merged_cells(path: Path) -> bool:
    """Return whether any worksheet of an .xlsx file has merged cells.

    The raw XML is searched, because openpyxl's fast read-only mode does not report them.
    """
    with ZipFile(path) as book:
        parts = (name for name in book.namelist() if "worksheets/" in name)
        return any(b"mergeCell " in book.read(part) for part in parts)


def _fill_merged_cells(path: Path, sheets: dict[str, Any]) -> None:
    """Copy the value of each merged Excel cell down into all rows that the cell spans.

    An example is a client's name that covers all of its rows. `sheets` maps the worksheet names of
    the workbook `path` to their data frames, which are changed in place.
    """
    from openpyxl import load_workbook

    for sheet in load_workbook(path).worksheets:
        values = sheets[sheet.title]
        for merged in sheet.merged_cells.ranges:
            column = merged.min_col - 1
            row = merged.min_row - 1
            if row < len(values) and column < values.shape[1]:
                values.iloc[row : merged.max_row, column] = values.iloc[row, column]


def _is_table(sheet: Any) -> bool:
    """Return whether a worksheet looks like a table: two or more rows have several filled cells."""
    cells = (sheet.notna() & (sheet != "")).sum(axis=1)
    return (cells > 1).sum() > 1
