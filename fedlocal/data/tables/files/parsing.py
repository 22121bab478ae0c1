"""Parsing a text file whose layout is known, by pandas, without a lost cell."""

import csv
import io
import re
import warnings
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, TextIO

from fedlocal.data.tables.files.cells import LARGEST, MISSING, is_number
from fedlocal.data.tables.files.layout import Layout, cells_of
from fedlocal.data.tables.files.naming import WORDS
from fedlocal.utils.reading import FileRefused

if TYPE_CHECKING:
    from pandas import DataFrame

# A decimal sign that no number has. Spreadsheets write semicolons where it is a comma, and there
# 1.234 may be a whole number.
_NONE = "\x1f"


def parse(path: Path, file: BinaryIO, layout: Layout, named: Collection[int] = ()) -> "DataFrame":
    """Return the examples, with a column more than the sample has, which catches longer rows.

    Args:
        path: Its name, for messages.
        file: Its content.
        layout: How it holds the table.
        named: Places of columns whose cells stay as they are written, `NA` and `01` too.
    """
    import pandas as pd

    # A file takes less time in parts, and this warning says that the type of a column differs.
    with warnings.catch_warnings():
        warnings.simplefilter("error", pd.errors.DtypeWarning)
        try:
            frame = _read_csv(path, file, layout, named, low_memory=True)
        except pd.errors.DtypeWarning:
            frame = _read_csv(path, file, layout, named)
    # Missing cells make floats of whole numbers, which rounds long ones, and so do parts.
    rounded = [
        name
        for name, column in frame.items()
        if column.dtype == "float64"
        and column.abs().max() >= LARGEST
        and (column.hasnans or (column % 1 == 0).all())
    ]
    if rounded:
        frame = _read_csv(path, file, layout, named, rounded)
    return frame


def _read_csv(
    path: Path,
    file: BinaryIO,
    layout: Layout,
    named: Collection[int],
    texts: Sequence[Any] = (),
    low_memory: bool = False,
) -> "DataFrame":
    import pandas as pd

    width = range(layout.width + 1)
    missing = {place: ("",) if place in named else ("", *MISSING, *WORDS) for place in width}

    file.seek(layout.start)
    # Skipping them takes a third more time.
    spaces = any(b" " in part for part in iter(partial(file.read, 1 << 20), b""))
    file.seek(layout.start)
    # pandas decodes UTF-8 in less time.
    opened = nullcontext(file) if layout.encoding == "utf-8" else _opened(file, layout)
    try:
        with opened as content, warnings.catch_warnings():
            # Only a warning says that cells are lost.
            warnings.simplefilter("error", pd.errors.ParserWarning)
            return pd.read_csv(
                content,
                sep=r"\s+" if layout.separator == " " else layout.separator,
                decimal=layout.decimal or (_NONE if layout.separator == ";" else "."),
                header=None,
                names=width,
                index_col=False,
                skipinitialspace=spaces,
                na_values=missing if named else MISSING,
                keep_default_na=not named,
                low_memory=low_memory,
                dtype=dict.fromkeys((*layout.texts, *texts, *named), str),
            )
    except (pd.errors.ParserError, pd.errors.ParserWarning) as error:
        reason = " ".join(str(error).split())
        if "inside string" not in reason:
            check_rows(path, file, layout, layout.usual)
        raise FileRefused(f"{path}: {reason}; is a quote missing?") from None


def line_of(file: BinaryIO, layout: Layout, row: int) -> int:
    """Return the line of a row, which counts from 0 and leaves out empty lines."""
    with _opened(file, layout) as lines:
        rows = (
            line
            for line, cells in cells_of(lines, layout.separator)
            if "".join(cells).strip() or len(cells) > 1
        )
        return layout.lines + next(islice(rows, row, None))


def are_regular(file: BinaryIO, layout: Layout, width: int) -> bool:
    """Whether it is plain that all rows have as many cells, by the separators outside of quotes."""
    import numpy as np

    if layout.separator == " " or layout.encoding.startswith(("utf-16", "utf-32")):
        return False
    usual, pending, quoted, end = max(width, layout.usual) - 1, 0, False, ord("\n")
    file.seek(layout.start)
    for part in iter(partial(file.read, 1 << 20), b""):
        signs = np.frombuffer(part, np.uint8)
        outside = True
        if quoted or b'"' in part:
            inside = np.logical_xor.accumulate(signs == ord('"')) ^ quoted
            outside, quoted = ~inside, bool(inside[-1])
        places = np.flatnonzero((signs == ord(layout.separator)) & outside)
        before = np.searchsorted(places, np.flatnonzero((signs == ord("\n")) & outside))
        if (np.diff(before, prepend=-pending) != usual).any():
            return False
        pending = len(places) - before[-1] if len(before) else pending + len(places)
        end = part[-1]
    return pending == (0 if end == ord("\n") else usual)


def check_rows(path: Path, file: BinaryIO, layout: Layout, width: int) -> None:
    """Refuse a row with too many cells, or with too few, as any of them may be missing.

    A single text below the table is a note, and no row.

    Args:
        path: Its name, for messages.
        file: Its content.
        layout: How it holds the table.
        width: Number of columns with cells.
    """
    usual = max(width, layout.usual)
    short = None
    with _opened(file, layout) as lines:
        rows = cells_of(lines, layout.separator)
        for number, cells in rows:
            line, filled = layout.lines + number, sum(map(bool, cells))
            if any(cells[width:]) or len(cells) > layout.width + 1:
                raise _odd_row(path, line, cells, width, "quote cells that hold the separator")
            if filled and not short and len(cells) < usual:
                short = line, cells
            if short and filled > 1:
                is_last = short[0] == line and next(rows, None) is None
                raise _odd_row(path, *short, usual, _CUT_OFF if is_last else _SHORT)
    if short and (usual == 2 or is_number(short[1][0], layout.decimal or ".")):
        raise _odd_row(path, *short, usual, _CUT_OFF)


_SHORT = "write a separator for each missing value"
_CUT_OFF = "if the file is cut off here, copy it again, else " + _SHORT


def _odd_row(path: Path, line: int, cells: list[str], usual: int, advice: str) -> FileRefused:
    count = f"{len(cells)} cell{'s' * (len(cells) > 1)}"
    return FileRefused(f"{path}, line {line}: {count}, and {usual} in other lines; {advice}")


def check_end(path: Path, file: BinaryIO, layout: Layout, column: Any) -> None:
    """Refuse a file that is cut off in its last cell, by which a class may come into being.

    Its last line has no end, and the cell begins like others of the column.
    """
    last, others = column.iloc[-1], column.iloc[:-1]
    if not isinstance(last, str) or (others == last).any():
        return
    alike = others[others.str.startswith(last, na=False)]
    if len(alike):
        file.seek(-2, io.SEEK_END)
        if not re.search(rb"[\r\n]", file.read()):
            raise FileRefused(
                f"{path}, line {line_of(file, layout, column.index[-1])}: ends in {last!r}, and"
                f" others in {alike.iloc[0]!r}; if the file is cut off here, copy it again, else"
                " end the line"
            )


def check_quotes(path: Path, file: BinaryIO, layout: Layout) -> None:
    """Refuse a quote without its partner, which makes one cell of several lines."""
    with _opened(file, layout) as lines:
        rows = csv.reader(lines, delimiter=layout.separator, skipinitialspace=True, strict=True)
        try:
            for _ in rows:
                pass
        except csv.Error as error:
            # Texts may be longer than the module's limit.
            if "expected after" in str(error):
                line = layout.lines + rows.line_num
                raise FileRefused(f"{path}, line {line} or above: a quote is missing") from None


@contextmanager
def _opened(file: BinaryIO, layout: Layout) -> Iterator[TextIO]:
    """Give the lines from the first example on."""
    file.seek(layout.start)
    text = io.TextIOWrapper(file, layout.encoding, newline="")
    try:
        yield text
    finally:
        text.detach()
