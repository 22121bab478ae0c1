"""Determine a text table's layout from the given settings, and guess the rest."""

import io
import re
from itertools import islice
from typing import Any, NamedTuple

from fedlocal.data.tables.files.cells import (
    infer_decimal_sign,
    is_boolean,
    is_missing,
    is_number_in_either_notation,
)
from fedlocal.data.tables.files.examples import ReadOptions, format_count_note
from fedlocal.data.tables.files.header import find_header, parse_unit
from fedlocal.data.tables.files.packing import Source
from fedlocal.data.tables.files.separator import (
    SEPARATORS,
    Row,
    find_most_common_cell_count,
    find_separator,
    parse_and_strip_rows,
)
from fedlocal.utils.reading import FileRefused

# Maximum number of cells in a line. A column takes far more time and memory than a row.
MAX_COLUMNS = 10_000_000
# Size of the sample from which the layout is inferred: minimum bytes, minimum lines (those of wide
# tables are long), and maximum lines.
MIN_SAMPLE_BYTES = 1 << 18
MIN_SAMPLE_LINES = 20
MAX_SAMPLE_LINES = 500


class TextLayout(NamedTuple):
    """The format of a delimited text file, as given or inferred from a sample of its first lines.

    Attributes:
        separator: Delimiter between cells; a space means any run of white space.
        decimal: Decimal separator; None if no number shows it.
        body_offset: Number of bytes before the first example.
        skipped_lines: Number of lines before the first example.
        names: Column names; None without a header.
        has_index_column: Whether rows have one more cell than the header, as R writes them.
        units: Unit of each column, from a line below the header.
        width: Largest number of cells in a row of the sample.
        typical_width: Most common number of cells in the sample's examples.
        text_positions: Positions of the columns that have only text in the sample.
        options: The options that reproduce this layout; see `Sheet.layout`.
        notes: Log notes on how the file differs from an ordinary CSV file.
    """

    separator: str
    decimal: str | None
    body_offset: int
    skipped_lines: int
    names: list[str] | None
    has_index_column: bool
    units: list[str]
    width: int
    typical_width: int
    text_positions: list[int]
    options: dict[str, Any]
    notes: list[str]


def detect_table_layout(source: Source, options: ReadOptions) -> TextLayout:
    """Infer a text table's separator, header and decimal sign from its first lines.

    Entries of `options` override what would be inferred.

    Raises:
        ValueError: An empty file, or an ambiguity that the user must resolve.
    """
    file = io.BytesIO(source.content)
    sample = file.readlines(MIN_SAMPLE_BYTES)[:MAX_SAMPLE_LINES]
    sample += islice(file, max(0, MIN_SAMPLE_LINES - len(sample)))
    lines = [line.decode() for line in sample]
    _check_max_columns(source, lines)
    # Excel understands such a first line.
    declared = re.fullmatch(r'"?sep=(.)"?\s*', lines[0], re.IGNORECASE) if lines else None
    table_lines = ["\n", *lines[1:]] if declared else lines
    separator = options.get("separator") or (
        declared[1] if declared else find_separator(table_lines, not options.get("verbatim"))
    )
    rows = parse_and_strip_rows(table_lines, separator)
    if sum(map(len, sample)) < len(source.content):
        # The sample may end in the middle of a row.
        rows = rows[:-1]
    rows = [row for row in rows if any(row.cells)]
    if not rows:
        raise FileRefused(f"{source.path}: holds no table")
    num_titles, first, header, units = find_header(source, rows, options)
    if not (examples := rows[num_titles + header + units :]):
        raise FileRefused(f"{source.path}: no examples below the header {first}")
    decimal = (
        options["decimal"] if "decimal" in options else _detect_decimal_sign(examples, separator)
    )
    last = rows[num_titles + units]
    skipped_lines = last.last_line if header else first.line - 1
    dialect: dict[str, Any] = {"separator": separator, "decimal": decimal}
    return TextLayout(
        **dialect,
        body_offset=sum(map(len, sample[:skipped_lines])),
        skipped_lines=skipped_lines,
        names=first.cells if header else None,
        has_index_column=header and any(examples[0].cells[len(first.cells) :]),
        units=[*map(parse_unit, last.cells)] if units else [],
        width=max(len(row.cells) for row in (first, *rows[num_titles + header :])),
        typical_width=find_most_common_cell_count(examples),
        text_positions=_find_text_columns(examples),
        options=dialect | {"above": first.line - 1, "header": header, "units": units},
        notes=[
            f"separated by {SEPARATORS.get(separator, separator)}" * (separator != ","),
            "decimal commas" * (decimal == ","),
            format_count_note(num_titles, "line", "above the header left out"),
            f"line {source.to_original_line(last.line)} ({last}) left out" * units,
            "no header" * (not header),
        ],
    )


def _check_max_columns(source: Source, lines: list[str]) -> None:
    """Raise FileRefused if one of a table's `lines` has more than `MAX_COLUMNS` cells.

    The check runs before parsing, which would take too much time and memory for such a line.
    """
    for number, line in enumerate(lines, start=1):
        unquoted = re.sub(r'"[^"]*"', "", line) if len(line) >= MAX_COLUMNS else ""
        separators = max(map(unquoted.count, ",;\t|"))
        # Next to another separator, spaces may lie within the cells.
        words = () if separators else re.finditer(r"\S+", unquoted)
        if separators >= MAX_COLUMNS or any(islice(words, MAX_COLUMNS, None)):
            raise FileRefused(
                f"{source.path}, line {number}: more than {MAX_COLUMNS:,} columns, which is the"
                " limit; check that each row ends with a line break"
            )


def _detect_decimal_sign(rows: list[Row], separator: str) -> str | None:
    """Infer whether the numbers in a table's `rows` use "." or "," as the decimal sign.

    If no number settles this, the result is "." when the column `separator` is a comma, and None
    otherwise.
    """
    sign = infer_decimal_sign(cell for row in rows for cell in row.sampled_cells)
    sign = sign or infer_decimal_sign(cell for row in rows for cell in row.cells)
    return sign or ("." if separator == "," else None)


def _find_text_columns(rows: list[Row]) -> list[int]:
    """Return the positions of the non-empty columns that have no number or Boolean in `rows`."""

    def is_text(place: int) -> bool:
        cells = {row.cells[place] for row in rows if place < len(row.cells)}
        known = [cell for cell in cells if not is_missing(cell)]
        return bool(known) and not any(
            is_number_in_either_notation(cell) or is_boolean(cell) for cell in known
        )

    longest = max((row.cells for row in rows), key=len)
    return [
        place
        for place, cell in enumerate(longest)
        if not is_number_in_either_notation(cell) and is_text(place)
    ]
