"""Locate damaged rows: too few or too many cells, a truncated file or an unclosed quote."""

import csv
import io
from collections.abc import Collection, Iterator
from functools import partial
from itertools import islice
from typing import Any, BinaryIO

from fedlocal.data.tables.files.cells import is_number
from fedlocal.data.tables.files.layout import TextLayout
from fedlocal.data.tables.files.packing import Source
from fedlocal.data.tables.files.separator import Row, parse_delimited_rows
from fedlocal.utils.reading import FileRefused

_SHORT_ROW_ADVICE = "write a separator for each missing value"
_TRUNCATION_ADVICE = "if the file is cut off here, copy it again, else "


def open_table_body(source: Source, layout: TextLayout) -> BinaryIO:
    """Return a stream of a table's text that starts at the first data row, below any header."""
    file = io.BytesIO(source.content)
    file.seek(layout.body_offset)
    return file


def _parse_body_rows(source: Source, layout: TextLayout, strict: bool = False) -> Iterator[Row]:
    lines = map(bytes.decode, open_table_body(source, layout))
    return parse_delimited_rows(lines, layout.separator, strict)


def find_line_numbers(source: Source, layout: TextLayout, rows: Collection[int]) -> list[int]:
    """Return the line number at which each of the given data rows starts in the original file.

    `rows` holds 0-based indices among the non-blank rows below the header.
    """
    starts = (row.line for row in _parse_body_rows(source, layout) if row.cells)
    first_lines = [*islice(starts, max(rows, default=-1) + 1)]
    return [source.to_original_line(layout.skipped_lines + first_lines[row]) for row in rows]


def passes_fast_row_width_check(source: Source, layout: TextLayout, num_columns: int) -> bool:
    """Return True if a fast count of separators proves that all rows have equally many cells.

    The expected number is `num_columns`, or the layout's typical width if that is larger. False is
    inconclusive: it is also returned for whitespace-separated files.
    """
    import numpy as np

    if layout.separator == " ":
        return False
    expected = max(num_columns, layout.typical_width) - 1
    pending = 0
    quoted = False
    last_byte = ord("\n")
    for block in iter(partial(open_table_body(source, layout).read, 1 << 20), b""):
        byte_values = np.frombuffer(block, np.uint8)
        outside = True
        if quoted or b'"' in block:
            inside = np.logical_xor.accumulate(byte_values == ord('"')) ^ quoted
            outside = ~inside
            quoted = bool(inside[-1])
        separators = np.flatnonzero((byte_values == ord(layout.separator)) & outside)
        before = np.searchsorted(separators, np.flatnonzero((byte_values == ord("\n")) & outside))
        if (np.diff(before, prepend=-pending) != expected).any():
            return False
        pending = len(separators) - before[-1] if len(before) else pending + len(separators)
        last_byte = block[-1]
    return pending == (0 if last_byte == ord("\n") else expected)


def check_row_widths(source: Source, layout: TextLayout, width: int) -> None:
    """Raise FileRefused for a row with more than `width` cells, or with fewer than other rows.

    A short row cannot be padded, since any of its cells may be the missing one. A single text cell
    below the table is accepted as a footnote.
    """

    def make_error(row: Row, expected: int, advice: str) -> FileRefused:
        count = f"{len(row.cells)} cell{'s' * (len(row.cells) > 1)}, and {expected} in other lines"
        return source.make_line_error(layout.skipped_lines + row.line, f"{count}; {advice}")

    typical_width = max(width, layout.typical_width)
    short_row = None
    rows = _parse_body_rows(source, layout)
    for row in rows:
        if any(row.cells[width:]) or len(row.cells) > layout.width + 1:
            raise make_error(row, width, "quote cells that hold the separator")
        if not short_row and len(row.cells) < typical_width and "".join(row.cells).strip():
            short_row = row
        if short_row and row.num_filled > 1:
            is_last = short_row is row and next(rows, None) is None
            raise make_error(
                short_row, typical_width, _TRUNCATION_ADVICE * is_last + _SHORT_ROW_ADVICE
            )
    if short_row and (typical_width == 2 or is_number(short_row.cells[0], layout.decimal or ".")):
        raise make_error(short_row, typical_width, _TRUNCATION_ADVICE + _SHORT_ROW_ADVICE)


def check_not_truncated(source: Source, layout: TextLayout, last_column: Any) -> None:
    """Raise FileRefused if a table file seems to be cut off in the middle of its last cell.

    A file counts as cut off if it lacks a final line break, and its last cell occurs nowhere else
    in `last_column` but is a prefix of another cell. Such a fragment could become a spurious class.
    """
    last = last_column.iloc[-1]
    others = last_column.iloc[:-1]
    if b"\n" in source.content[-2:] or not isinstance(last, str) or (others == last).any():
        return
    completions = others[others.str.startswith(last, na=False)]
    if len(completions):
        line = find_line_numbers(source, layout, [len(others)])[0]
        cause = f"ends in {last!r}, and others in {completions.iloc[0]!r}"
        raise FileRefused(f"{source.path}, line {line}: {cause}; {_TRUNCATION_ADVICE}end the line")


def check_quotes(source: Source, layout: TextLayout) -> None:
    """Raise FileRefused if a table has an unmatched quote, which would merge lines into a cell."""
    last = 0
    try:
        for row in _parse_body_rows(source, layout, strict=True):
            last = row.last_line
    except csv.Error:
        cause = 'a quote is missing; within a quoted cell, write each quote as ""'
        raise source.make_line_error(layout.skipped_lines + last + 1, cause) from None
