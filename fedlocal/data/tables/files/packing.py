"""Unpack gzip files, workbooks and ARFF files to text, and Parquet files to a data frame.

ARFF is the format of Weka and OpenML:
https://waikato.github.io/weka-wiki/formats_and_processing/arff_stable/
"""

import csv
import io
import re
from bisect import bisect
from collections.abc import Callable, Mapping
from functools import partial
from importlib import import_module
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import ZipFile

from fedlocal.data.files import reject_unsupported_compression
from fedlocal.utils.files.reading import (
    FileRefused,
    decode_text,
    read_decompressed_bytes,
    require_regular_file,
    wrap_parse_errors,
)
from fedlocal.utils.machine.memory import read_available_memory

EXCEL_MAGIC = b"PK\3\4"
PARQUET_MAGIC = b"PAR1"
# Latin letters in UTF-16 and UTF-32 are also valid in UTF-8, with zeros between them.
WIDE_CHARACTERS = rb"\0?([^\0]\0){4}"
WIDE_CHARACTERS_ADVICE = "UTF-32, or UTF-16 without a byte order mark; save the file as UTF-8"
# The first bytes of other kinds of files, and their descriptions.
_FILE_SIGNATURES = {
    rb"\xd0\xcf\x11\xe0": "an old Excel file; save it as .xlsx or CSV",
    rb"\$FL[23]@": "an SPSS file; save it as CSV there",
    rb"<stata_dta>": "a Stata file; save it as CSV there",
    rb"%PDF-": "a PDF",
    rb"\x93NUMPY": "an array of numpy; dataset=npz reads a .npz",
    rb"SQLite format 3": "a database of SQLite; export the table as CSV",
    rb"(?i)\s*<(!doctype|html|head|body|\?xml|!--)": (
        "a web page or XML; download the file itself, not the page that shows it"
    ),
    rb'\s*(\{\s*"|\[\s*[\[{])': "JSON; pandas.read_json(FILE).to_csv(...) may make a table of it",
}
# Characters that no text has, except the zeros and the end-of-file mark that old programs write.
_CONTROLS = re.compile(rb"[\x01-\x08\x0e-\x19\x1b-\x1f]")
_SAMPLE_BYTES = 1 << 16

ATTRIBUTE_NAME = re.compile(
    r"""\s*@attribute\s+('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[^\s{]+)""", re.I
)


class Source(NamedTuple):
    """A table file as delimited text.

    Attributes:
        path: The original file.
        content: The text in UTF-8, with line feeds as its line ends.
        note: Log note on the original format, such as "ARFF".
        fixed_options: Parsing options that the original format dictates, such as the separator.
        to_original_line: Maps a line of `content` to the original file's line or worksheet row.
    """

    path: Path
    content: bytes
    note: str = ""
    fixed_options: Mapping[str, Any] = {}
    to_original_line: Callable[[int], int] = int

    def make_line_error(self, line: int, cause: str) -> FileRefused:
        """Build an error about a line of the unpacked text, citing the original file and line."""
        return FileRefused(f"{self.path}, line {self.to_original_line(line)}: {cause}")


def check_size_and_read_magic(path: Path) -> bytes:
    """Check that a table file fits into memory, and return the 4 bytes that identify its format.

    Raises:
        FileRefused: The file is larger than the free memory.
    """
    size = require_regular_file(path).stat().st_size / 1e9
    free = read_available_memory() / 1e9
    if size > free:
        raise FileRefused(f"{path} has {size:.1f} GB, and {free:.1f} GB of memory are free")
    with path.open("rb") as file:
        return file.read(4)


def read_table_source(path: Path, sheet: str | None, encoding: str | None) -> Source:
    """Read a text, gzip, ARFF or Excel file as delimited text; the content decides the format.

    `sheet` selects a worksheet, and None the first table. `encoding` is that of `decode_text`.
    """
    reject_unsupported_compression(path)
    if check_size_and_read_magic(path) == EXCEL_MAGIC:
        content, starts, sheet, note = _convert_sheet_to_csv(path, sheet)
        return Source(path, content, note, {"sheet": sheet}, partial(bisect, starts))
    content = read_decompressed_bytes(path)
    _refuse_other_formats(path, content)
    text, encoding = decode_text(path, content, encoding)
    fixed: dict[str, Any] = {"encoding": encoding}
    if converted := _convert_arff_to_csv(path, text):
        text, offset = converted
        fixed |= dict(separator=",", header=True, above=0, units=False, below=0, totals=0)
        return Source(path, text.encode(), "ARFF", fixed, lambda line: line + offset)
    content = text.encode()
    _refuse_other_formats(path, content)
    if re.match(WIDE_CHARACTERS, content):
        raise FileRefused(f"{path}: {WIDE_CHARACTERS_ADVICE}")
    if 100 * len(_CONTROLS.findall(sample := content[:_SAMPLE_BYTES])) > len(sample):
        raise FileRefused(f"{path}: not a table but binary data; save it as CSV")
    return Source(path, content, f"encoding {encoding}" * (encoding != "utf-8"), fixed)


def _refuse_other_formats(path: Path, content: bytes) -> None:
    for signature, kind in _FILE_SIGNATURES.items():
        if re.match(signature, content):
            raise FileRefused(f"{path}: not a table but {kind}")


def read_parquet(path: Path) -> Any:
    """Read a Parquet file into a pandas data frame.

    A stored index becomes an ordinary column, unless it is a plain `RangeIndex`.
    """
    import pandas as pd

    _require_reader_package(path, "pyarrow")
    with wrap_parse_errors(path, "a .parquet file"):
        frame = pd.read_parquet(path)
    frame.attrs = {}
    return frame.reset_index(drop=isinstance(frame.index, pd.RangeIndex))


def _convert_arff_to_csv(path: Path, content: str) -> tuple[str, int] | None:
    """Convert an ARFF file to CSV with a header.

    Returns:
        The CSV content, and the offset to add to its line numbers to get those of the ARFF file;
        None if the file is not ARFF.
    """
    head = content[: 1 << 16].split("\n")
    first = next((line for line in head if line.strip()[:1] not in "%"), "")
    if not re.match(r"\W*@relation\s", first, re.I):
        return None
    lines = content.split("\n")
    start = next((k for k, line in enumerate(lines, 1) if re.match(r"\s*@data\b", line, re.I)), 0)
    names = [match[1] for match in map(ATTRIBUTE_NAME.match, lines[:start]) if match]
    rows = ["" if line.lstrip().startswith("%") else line for line in lines[start:]]
    if any(line.lstrip().startswith("{") for line in rows[:100]):
        raise FileRefused(f"{path}: sparse ARFF is not supported; save it as CSV in Weka")
    text = io.StringIO()
    quote = '"' if any(re.search(r'(^|,)\s*"', line) for line in rows) else "'"
    cells = csv.reader(rows, quotechar=quote, escapechar="\\", skipinitialspace=True)
    unquoted_names = [re.sub(r"\\(.)", r"\1", name.strip("'\"")) for name in names]
    csv.writer(text, lineterminator="\n").writerows([unquoted_names, *cells])
    return text.getvalue(), start - 1


def _require_reader_package(path: Path, package: str) -> None:
    """Raise ModuleNotFoundError with install advice if the package that reads `path` is missing."""
    try:
        import_module(package)
    except ModuleNotFoundError as error:
        needs = f"{path} needs {package}: uv pip install 'fedlocal[tables]'"
        raise ModuleNotFoundError(needs) from error


def _convert_sheet_to_csv(path: Path, sheet_name: str | None) -> tuple[bytes, list[int], str, str]:
    """Convert worksheet `sheet_name` to CSV; None selects the first sheet that looks like a table.

    Returns:
        The CSV content in UTF-8; the CSV line at which each worksheet row starts; the worksheet's
        name; and a log note on which sheet was read, or "" if only one has content.
    """
    import pandas as pd

    _require_reader_package(path, "openpyxl")
    with wrap_parse_errors(path, "an .xlsx file", "save it as CSV"):
        sheets = pd.read_excel(path, None, header=None, dtype=object, keep_default_na=False)
        _fill_merged_cells(path, sheets)
        filled = {each: sheet for each, sheet in sheets.items() if sheet.size}
        sheet_name = sheet_name or max(
            filled, key=lambda each: _is_table(filled[each]), default=None
        )
        if sheet_name is None or sheet_name not in filled:
            raise FileRefused(
                f"{path}: holds no table" + f" in a sheet {sheet_name}" * bool(sheet_name)
            )
        cells = filled[sheet_name].map(_pad_three_decimal_float)
        text = cells.to_csv(None, index=False, header=False, lineterminator="\n").encode()
    rows = (" ".join(map(str, [*row, ""])).encode() for row in filled[sheet_name].to_numpy())
    starts = [*accumulate((len(row.splitlines()) for row in rows), initial=1)]
    return text, starts, sheet_name, f"sheet {sheet_name} of {len(filled)}" * (len(filled) > 1)


def _is_table(sheet: Any) -> bool:
    """Return whether a worksheet looks like a table: two or more rows have several filled cells."""
    cells = (sheet.notna() & (sheet != "")).sum(axis=1)
    return (cells > 1).sum() > 1


def _pad_three_decimal_float(cell: Any) -> Any:
    """Rewrite 1.234 as "1.2340", so that the parser cannot take its point to group thousands."""
    if isinstance(cell, float) and re.fullmatch(r"-?\d+\.\d{3}", str(cell)):
        return f"{cell}0"
    return cell


def _fill_merged_cells(path: Path, sheets: dict[str, Any]) -> None:
    """Copy the value of each merged Excel cell down into all rows that the cell spans.

    An example is a client's name that covers all of its rows. `sheets` maps the worksheet names of
    the workbook `path` to their data frames, which are changed in place.
    """
    from openpyxl import load_workbook

    # The raw XML is searched, because openpyxl's fast read-only mode does not report merged cells.
    with ZipFile(path) as book:
        parts = (name for name in book.namelist() if "worksheets/" in name)
        if not any(b"mergeCell " in book.read(part) for part in parts):
            return

    for sheet in load_workbook(path).worksheets:
        values = sheets[sheet.title]
        for merged in sheet.merged_cells.ranges:
            column = merged.min_col - 1
            row = merged.min_row - 1
            if row < len(values) and column < values.shape[1]:
                values.iloc[row : merged.max_row, column] = values.iloc[row, column]
