"""Opening files with tables, whatever they are packed in, within the free memory."""

import gzip
import io
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO
from zipfile import ZipFile

from fedlocal.utils.free_memory import free_memory
from fedlocal.utils.reading import SMALL_ARRAY, FileRefused, check_size, parsing

if TYPE_CHECKING:
    from pandas import DataFrame


def check_memory(path: Path) -> None:
    """Refuse a file that is larger than the free memory."""
    size, free = path.stat().st_size / 1e9, free_memory() / 1e9
    if size > free:
        raise FileRefused(f"{path} has {size:.1f} GB, and {free:.1f} GB of memory are free")


class _Gzip(gzip.GzipFile):
    """Refuses what unpacks to far too much."""

    path: Path

    def read(self, size: int | None = -1) -> bytes:
        data = super().read(size)
        check_size(self.path, self.tell(), "if that is right, unpack it: gunzip", SMALL_ARRAY)
        return data


@contextmanager
def unpacked(path: Path, magic: bytes) -> Iterator[BinaryIO]:
    """Open a file, gzipped or not; `magic` are its first bytes."""
    if not magic.startswith(b"\x1f\x8b"):
        with path.open("rb") as file:
            yield file
        return
    with parsing(path, "a gzip file", "download it again"), _Gzip(path) as file:
        file.path = path
        yield file  # pyright: ignore[reportReturnType]


@contextmanager
def first_sheet(path: Path) -> Iterator[tuple[BinaryIO, str]]:
    """Give the first sheet that holds a table as CSV, and a note if there are others."""
    import pandas as pd

    try:
        import openpyxl  # noqa: F401
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            f"{path} needs openpyxl: pip install 'fedlocal[tables]'"
        ) from error
    with parsing(path, "an .xlsx file", "save it as CSV"):
        sheets = pd.read_excel(
            path, sheet_name=None, header=None, dtype=object, keep_default_na=False
        )
        if _has_merged_cells(path):
            _fill_down(path, sheets)
        filled = {name: sheet for name, sheet in sheets.items() if sheet.size}
        if not filled:
            raise FileRefused(f"{path}: holds no table")
        tables = [name for name, sheet in filled.items() if _is_table(sheet)]
        name = tables[0] if tables else next(iter(filled))
        sheet = filled[name]
        text = sheet.to_csv(None, index=False, header=False)
    yield io.BytesIO(text.encode()), f"sheet {name} of {len(filled)}" if len(filled) > 1 else ""


def _has_merged_cells(path: Path) -> bool:
    """Return whether a sheet has some; the reader of plain values does not tell."""
    with ZipFile(path) as book:
        for part in (name for name in book.namelist() if "worksheets/" in name):
            end = b""
            with book.open(part) as file:
                while chunk := file.read(1 << 20):
                    if b"mergeCell " in end + chunk:
                        return True
                    end = chunk[-10:]
    return False


def _fill_down(path: Path, sheets: dict[str, "DataFrame"]) -> None:
    """Write the value of merged cells into each of their rows: one may name many rows' client."""
    from openpyxl import load_workbook

    for sheet in load_workbook(path).worksheets:
        values = sheets[sheet.title]
        for merged in sheet.merged_cells.ranges:
            column, row = merged.min_col - 1, merged.min_row - 1
            if row < len(values) and column < values.shape[1]:
                values.iloc[row : merged.max_row, column] = values.iloc[row, column]


def _is_table(sheet: "DataFrame") -> bool:
    """Whether two rows or more have several cells; notes have one in a row."""
    cells = (sheet.notna() & (sheet != "")).sum(axis=1)
    return (cells > 1).sum() > 1
