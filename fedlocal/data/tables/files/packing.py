"""Unpack gzip files, workbooks and ARFF files to text, and Parquet files to a data frame."""

import gzip
import io
from bisect import bisect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from fedlocal.data.loaders.download import reject_unsupported_compression
from fedlocal.data.tables.files.arff import convert_arff_to_csv
from fedlocal.data.tables.files.excel import convert_sheet_to_csv, require_reader_package
from fedlocal.utils.memory import read_available_memory
from fedlocal.utils.reading import (
    FileRefused,
    check_unpacked_size,
    require_regular_file,
    wrap_parse_errors,
)


class Source(NamedTuple):
    """An open table file, decompressed or converted to delimited text and ready for parsing.

    Attributes:
        path: The original file.
        file: The table as a stream of delimited text.
        note: Log note on the original format, such as "ARFF".
        fixed_options: Parsing options that the original format dictates, such as the separator.
        to_original_line: Maps a line of `file` to the original file's line or worksheet row.
    """

    path: Path
    file: BinaryIO
    note: str = ""
    fixed_options: Mapping[str, Any] = {}
    to_original_line: Callable[[int], int] = int

    def make_line_error(self, line: int, cause: str) -> FileRefused:
        """Build an error about a line of the unpacked text, citing the original file and line."""
        return FileRefused(f"{self.path}, line {self.to_original_line(line)}: {cause}")


class _SizeLimitedGzipFile(gzip.GzipFile):
    """A gzip reader that guards against decompression bombs.

    `read` raises FileRefused once the decompressed content is both large and more than
    `MAX_EXPANSION_RATIO` times the file's size.
    """

    def read(self, size: int | None = -1) -> bytes:
        data = super().read(size)
        check_unpacked_size(Path(self.name), self.tell(), "if that is right, unpack it: gunzip")
        return data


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


@contextmanager
def open_table_file(path: Path, sheet: str | None) -> Iterator[Source]:
    """Open a text, gzip, ARFF or Excel file as delimited text; the content decides the format.

    `sheet` selects a worksheet; None detects it.
    """
    magic = check_size_and_read_magic(path)
    reject_unsupported_compression(path)
    if magic == b"\xd0\xcf\x11\xe0":
        raise FileRefused(f"{path}: an old Excel file; save it as .xlsx or CSV")
    if magic == b"PK\3\4":
        text, starts, sheet, note = convert_sheet_to_csv(path, sheet)
        fixed = {"encoding": "utf-8", "sheet": sheet}
        yield Source(path, io.BytesIO(text), note, fixed, partial(bisect, starts))
    elif magic.startswith(b"\x1f\x8b"):
        with (
            wrap_parse_errors(path, "a gzip file", "download it again"),
            _SizeLimitedGzipFile(path) as file,
        ):
            yield _make_text_source(path, file)
    else:
        with path.open("rb") as file:
            yield _make_text_source(path, file)


def _make_text_source(path: Path, file: Any) -> Source:
    """Wrap an open text file as a `Source`, converting ARFF to CSV."""
    if (converted := convert_arff_to_csv(path, file)) is None:
        return Source(path, file)
    text, line_offset = converted
    fixed = {"separator": ",", "header": True, "above": 0, "units": False, "below": 0, "totals": 0}
    return Source(path, io.BytesIO(text), "ARFF", fixed, lambda line: line + line_offset)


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
