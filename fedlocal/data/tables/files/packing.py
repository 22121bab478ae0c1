"""Unpack gzip files, workbooks and ARFF files to text, and Parquet files to a data frame."""

import re
from bisect import bisect
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.data.loaders.download import reject_unsupported_compression
from fedlocal.data.tables.files.arff import convert_arff_to_csv
from fedlocal.data.tables.files.excel import convert_sheet_to_csv, require_reader_package
from fedlocal.utils.memory import read_available_memory
from fedlocal.utils.reading import (
    FileRefused,
    decode_text,
    read_decompressed_bytes,
    require_regular_file,
    wrap_parse_errors,
)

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
        content, starts, sheet, note = convert_sheet_to_csv(path, sheet)
        return Source(path, content, note, {"sheet": sheet}, partial(bisect, starts))
    content = read_decompressed_bytes(path)
    _refuse_other_formats(path, content)
    text, encoding = decode_text(path, content, encoding)
    fixed: dict[str, Any] = {"encoding": encoding}
    if converted := convert_arff_to_csv(path, text):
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

    require_reader_package(path, "pyarrow")
    with wrap_parse_errors(path, "a .parquet file"):
        frame = pd.read_parquet(path)
    frame.attrs = {}
    return frame.reset_index(drop=isinstance(frame.index, pd.RangeIndex))
