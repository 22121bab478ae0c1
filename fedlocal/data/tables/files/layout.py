"""Determine a text table's layout from the given settings, and guess the rest."""

import codecs
import io
import re
from itertools import islice
from typing import Any, BinaryIO, NamedTuple

from fedlocal.data.tables.files.cells import decimal_sign, is_boolean, is_missing, is_numeric
from fedlocal.data.tables.files.examples import Choices, counted
from fedlocal.data.tables.files.header import find_header, parse_unit
from fedlocal.data.tables.files.packing import Source
from fedlocal.data.tables.files.separator import (
    SEPARATORS,
    Row,
    find_separator,
    split_stripped_rows,
    usual,
)
from fedlocal.utils.reading import FileRefused

# Cells in a line. A column takes far more time and memory than a row.
MAX_COLUMNS = 10_000_000
# Bytes of a sample, the lines that it has at least, as those of wide tables are long, and the lines
# of it that count.
SAMPLE = 1 << 18
LINES = 20
MOST_LINES = 500


class Layout(NamedTuple):
    """The layout with which the examples of a text table are read."""

    encoding: str
    separator: str
    decimal: str | None  # None if no number shows it
    start: int  # bytes before the first example
    lines: int  # lines before it
    names: list[str] | None  # None without a header
    shifted: bool  # whether examples have a cell more than there are names, as R writes them
    units: list[str]  # from a line below the names
    width: int  # most cells of a row in the sample
    usual: int  # cells of most examples in the sample
    texts: list[int]  # places of columns that have only text in the sample
    chosen: dict[str, Any]  # see `Sheet.layout`
    notes: list[str]  # what is unlike an ordinary file


def find_layout(source: Source, mark: int, encoding: str, given: Choices) -> Layout:
    """Infer the layout that is not `given` from the first lines, after `mark` bytes of BOM.

    Raises:
        ValueError: An empty file, or an ambiguity that the user must resolve.
    """
    lines, whole = _read_first_lines(source.file, mark, encoding)
    _check_width(source, lines)
    # Excel understands such a first line.
    declared = re.fullmatch(r'"?sep=(.)"?\s*', lines[0], re.IGNORECASE) if lines else None
    shown = ["\n", *lines[1:]] if declared else lines
    separator = given.get("separator") or (declared[1] if declared else find_separator(shown))
    rows = [
        row
        for row in split_stripped_rows(shown, separator)[: None if whole else -1]
        if any(row.cells)
    ]
    if not rows:
        raise FileRefused(f"{source.path}: holds no table")
    titles, first, header, units = find_header(source, rows, given)
    if not (examples := rows[titles + header + units :]):
        raise FileRefused(f"{source.path}: no examples below the header {first}")
    decimal = given["decimal"] if "decimal" in given else _detect_decimal_sign(examples, separator)
    last = rows[titles + units]
    before = last.last if header else first.line - 1
    signs: dict[str, Any] = {"encoding": encoding, "separator": separator, "decimal": decimal}
    return Layout(
        **signs,
        start=mark + len("".join(lines[:before]).encode(encoding)),
        lines=before,
        names=first.cells if header else None,
        shifted=header and any(examples[0].cells[len(first.cells) :]),
        units=[*map(parse_unit, last.cells)] if units else [],
        width=max(len(row.cells) for row in (first, *rows[titles + header :])),
        usual=usual(examples),
        texts=_find_text_columns(examples),
        chosen=signs | {"above": first.line - 1, "header": header, "units": units},
        notes=[
            f"encoding {encoding}" * (encoding != "utf-8"),
            f"separated by {SEPARATORS.get(separator, separator)}" * (separator != ","),
            "decimal commas" * (decimal == ","),
            counted(titles, "line", "above the header left out"),
            f"line {source.line(last.line)} ({last}) left out" * units,
            "no header" * (not header),
        ],
    )


def _read_first_lines(file: BinaryIO, mark: int, encoding: str) -> tuple[list[str], bool]:
    """Read a sample of leading lines; also return whether it covers the whole file."""
    file.seek(mark)
    sample = b""
    whole = False
    while not whole and (len(sample) < SAMPLE or max(map(sample.count, b"\r\n")) < LINES):
        part = file.read(max(SAMPLE, len(sample)))
        sample = sample + part
        whole = not part
    text = codecs.getincrementaldecoder(encoding)().decode(sample, final=whole)
    lines = io.StringIO(text, newline="").readlines()
    return lines[:MOST_LINES], whole and len(lines) <= MOST_LINES


def _check_width(source: Source, lines: list[str]) -> None:
    """Refuse a line with more than `MAX_COLUMNS` cells, before any of them becomes a column."""
    for number, line in enumerate(lines, start=1):
        bare = re.sub(r'"[^"]*"', "", line) if len(line) >= MAX_COLUMNS else ""
        separators = max(map(bare.count, ",;\t|"))
        # Next to another separator, spaces may lie within the cells.
        words = () if separators else re.finditer(r"\S+", bare)
        if separators >= MAX_COLUMNS or any(islice(words, MAX_COLUMNS, None)):
            raise FileRefused(
                f"{source.path}, line {number}: more than {MAX_COLUMNS:,} columns, which is the"
                " limit; check that each row ends with a line break"
            )


def _detect_decimal_sign(rows: list[Row], separator: str) -> str | None:
    sign = decimal_sign(cell for row in rows for cell in row.some)
    sign = sign or decimal_sign(cell for row in rows for cell in row.cells)
    return sign or ("." if separator == "," else None)


def _find_text_columns(rows: list[Row]) -> list[int]:
    def is_text(place: int) -> bool:
        cells = {row.cells[place] for row in rows if place < len(row.cells)}
        known = [cell for cell in cells if not is_missing(cell)]
        return bool(known) and not any(is_numeric(cell) or is_boolean(cell) for cell in known)

    longest = max((row.cells for row in rows), key=len)
    return [place for place, cell in enumerate(longest) if not is_numeric(cell) and is_text(place)]
