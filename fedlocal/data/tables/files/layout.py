"""Determine a text table's layout: its delimiter, and its titles, column names and units."""

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

from fedlocal.data.tables.files.cells import (
    infer_decimal_sign,
    is_boolean,
    is_missing,
    is_number_in_either_notation,
    is_summary_row_label,
)
from fedlocal.data.tables.files.packing import Source
from fedlocal.utils.files.reading import FileRefused

# Maximum number of cells in a line. A column takes far more time and memory than a row.
MAX_COLUMNS = 10_000_000
# Size of the sample from which the layout is inferred: minimum bytes, minimum lines (those of wide
# tables are long), and maximum lines.
MIN_SAMPLE_BYTES = 1 << 18
MIN_SAMPLE_LINES = 20
MAX_SAMPLE_LINES = 500

# A column with this share of numbers counts as numeric; its other cells may be missing values.
MIN_NUMERIC_SHARE = 0.9
# Data that is not a plain number: a date, a time, a censored value (<5), or (12) or 12- for -12.
DATA_VALUE_PATTERN = re.compile(
    r"\d([-./])\d+\1\d|\d:\d\d|^[<>\u2264\u2265]|^\([\d.,]{2,}\)$|^[\d.,]+-$"
)
BRACKETS = re.compile(r"\[([^][]*)\]|\(([^()]*)\)")

# In the order of preference where several would do. A space stands for any run of white space.
SEPARATORS = {"\t": "tabs", ";": "semicolons", ",": "commas", "|": "bars", " ": "spaces"}
# Sample sizes for detection: lines, and cells at either end of a long row.
SAMPLE_LINES = 100
CELLS_PER_END = 100

# Options for reading a file: the keys of `Sheet.layout`, and arguments of `read_table_file`.
ReadOptions = Mapping[str, Any]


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


class Row(NamedTuple):
    """One row of a delimited text file; quoted cells may make it span several lines.

    Attributes:
        cells: The row's cells; empty for a blank line.
        line: Number of the row's first line, from 1.
        last_line: Number of the row's last line.
    """

    cells: list[str]
    line: int
    last_line: int

    @property
    def num_filled(self) -> int:
        """Number of non-empty cells."""
        return len(self.cells) - self.cells.count("")

    @property
    def sampled_cells(self) -> list[str]:
        """The first and last `CELLS_PER_END` cells, from which the layout is inferred."""
        return self.cells[:CELLS_PER_END] + self.cells[CELLS_PER_END:][-CELLS_PER_END:]

    def __str__(self) -> str:
        return " ".join(", ".join(self.sampled_cells).splitlines())[:80]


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
    # Parsing a line with too many cells would take too much time and memory.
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

    # Excel understands such a first line.
    declared = re.fullmatch(r'"?sep=(.)"?\s*', lines[0], re.IGNORECASE) if lines else None
    table_lines = ["\n", *lines[1:]] if declared else lines
    separator = options.get("separator") or (
        declared[1] if declared else find_separator(table_lines, not options.get("verbatim"))
    )
    rows = _parse_and_strip_rows(table_lines, separator)
    if sum(map(len, sample)) < len(source.content):
        # The sample may end in the middle of a row.
        rows = rows[:-1]
    rows = [row for row in rows if any(row.cells)]
    if not rows:
        raise FileRefused(f"{source.path}: holds no table")
    num_titles, first, header, units = _find_header(source, rows, options)
    if not (examples := rows[num_titles + header + units :]):
        raise FileRefused(f"{source.path}: no examples below the header {first}")

    if "decimal" in options:
        decimal = options["decimal"]
    else:
        decimal = infer_decimal_sign(cell for row in examples for cell in row.sampled_cells)
        decimal = decimal or infer_decimal_sign(cell for row in examples for cell in row.cells)
        decimal = decimal or ("." if separator == "," else None)
    last = rows[num_titles + units]
    skipped_lines = last.last_line if header else first.line - 1
    unit_cells = last.cells if units else []
    bare_units = [cell[1:-1].strip() if BRACKETS.fullmatch(cell) else cell for cell in unit_cells]
    dialect: dict[str, Any] = {"separator": separator, "decimal": decimal}
    return TextLayout(
        **dialect,
        body_offset=sum(map(len, sample[:skipped_lines])),
        skipped_lines=skipped_lines,
        names=first.cells if header else None,
        has_index_column=header and any(examples[0].cells[len(first.cells) :]),
        units=["" if is_missing(unit) else unit for unit in bare_units],
        width=max(len(row.cells) for row in (first, *rows[num_titles + header :])),
        typical_width=_find_most_common_cell_count(examples),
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


def _find_header(
    source: Source, rows: list[Row], options: ReadOptions
) -> tuple[int, Row, bool, bool]:
    """Locate the header among a file's first rows, unless `options` already specifies it.

    Returns:
        The number of title rows above the table, the table's first row, whether that row is a
        header, and whether a row of units follows it.
    """
    header = options.get("header")
    num_titles = sum(row.line <= options.get("above", 0) for row in rows[:-1])
    if "above" not in options and header is not False:
        num_titles = _count_title_rows(rows)
    if options.get("verbatim"):
        while num_titles < len(rows) - 1 and rows[num_titles].cells[0].startswith("# "):
            num_titles += 1
    first, *below = rows[num_titles:]
    if first.cells[0].startswith("#"):
        # numpy.savetxt writes the names as a comment.
        name = first.cells[0].lstrip("# ")
        first = first._replace(cells=[name] * bool(name) + first.cells[1:])
    below = _select_data_rows(first, below)
    other_rows = [row.cells for row in below if row.cells != first.cells]
    # An expected name that recurs below the row, as y, is a value.
    if header is None and any(
        cell.lower() in options.get("names", ()) and cell not in _list_present_cells(other_rows, k)
        for k, cell in enumerate(first.cells)
    ):
        header = True
    elif header is None and options.get("verbatim"):
        # Texts give no evidence. Without names, they follow the number of their class.
        has_numbers = any(_is_class_number(row.cells[0]) for row in rows)
        is_example = _is_class_number(first.cells[0]) or is_missing(first.cells[0])
        header = not (has_numbers and is_example)
    if header is None and (header := _is_header_row(first, below)) is None:
        doubt = f"cannot tell whether this line is the header or an example ({first})"
        cli_hint = "on the command line dataset.header=true or dataset.header=false"
        raise source.make_line_error(
            first.line, f"{doubt}; set header=True or header=False ({cli_hint})"
        )
    if num_titles and not (header or options.get("verbatim")):
        cause = f"not a row of the table ({rows[0]}), and no header follows"
        raise source.make_line_error(
            rows[0].line, f"{cause}; delete it, or write the column names below it"
        )
    if (units := header and options.get("units")) is None:
        units = _starts_with_unit_row(below) and below[0].cells != first.cells
    return num_titles, first, bool(header), bool(units)


def _count_title_rows(rows: list[Row]) -> int:
    """Count the rows of titles or comments that precede the table in a file's first `rows`.

    Such a row contains text and fills at most half of the table's columns, or ends in an empty cell
    directly above a complete header.
    """
    width = _find_most_common_cell_count(rows)
    for index, row in enumerate(rows):
        if not row.cells[-1] and _has_full_header(rows[index + 1 :], width):
            return index + 1
        # R and pandas leave the first name out.
        lacks_first_name = not row.cells[0] and row.num_filled == width - 1
        if lacks_first_name and not _has_full_header(rows[index + 1 :], width):
            return index
        has_text = any(
            cell and not is_number_in_either_notation(cell) for cell in row.sampled_cells
        )
        if not has_text or 2 * row.num_filled > width or width == 1:
            return index
    return 0


def _has_full_header(rows: list[Row], width: int) -> bool:
    """Return whether `rows` begin with `width` names, followed by a row with a number."""
    if len(rows) < 2 or len(rows[0].cells) != width or any(map(is_missing, rows[0].cells)):
        return False
    return not any(map(is_number_in_either_notation, rows[0].sampled_cells)) and any(
        map(is_number_in_either_notation, rows[1].sampled_cells)
    )


def _select_data_rows(first_row: Row, rows: list[Row]) -> list[Row]:
    """Return the `rows` below the table's first, without repeated headers, totals or footnotes."""
    if not any(map(is_number_in_either_notation, first_row.sampled_cells)):
        rows = rows[:1] + [row for row in rows[1:] if row.cells != first_row.cells]
    while len(rows) > 1:
        cell, *others = filter(None, rows[-1].cells)
        if not is_summary_row_label(cell) and (
            others or is_number_in_either_notation(cell) or len(first_row.cells) < 3
        ):
            break
        rows = rows[:-1]
    return rows


def _is_class_number(cell: str) -> bool:
    return cell.isdecimal() or is_number_in_either_notation(cell)


def _is_header_row(row: Row, rows_below: list[Row]) -> bool | None:
    """Return whether a row is a header, judging by the cells below it; None if in doubt."""
    first = row.sampled_cells
    # Consecutive integers are names if they start at 0, as pandas' default names do, or at a year.
    numbers = [int(cell) for cell in row.cells if cell.isdecimal() and len(cell) < 5]
    rising = bool(numbers) and numbers == list(range(numbers[0], numbers[0] + len(numbers)))
    num_numbered = len(numbers) if rising and (numbers[0] == 0 or 1900 <= numbers[0] <= 2100) else 0
    is_all_text = not any(map(is_number_in_either_notation, row.sampled_cells))
    below = [
        each.sampled_cells
        for each in rows_below[_starts_with_unit_row(rows_below) :]
        if each.sampled_cells != first or not is_all_text
    ]
    header_votes = 0
    data_votes = 0
    strong_votes = 0
    for position, cell in enumerate(first):
        column = _list_present_cells(below, position)
        if is_number_in_either_notation(cell) or cell == "?":
            data_votes += num_numbered <= 4
            header_votes += num_numbered > 4
        elif column and not is_missing(cell):
            numeric_share = sum(map(is_number_in_either_notation, column)) / len(column)
            strong_votes += numeric_share == 1
            data_votes += numeric_share < MIN_NUMERIC_SHARE and cell in column
            # A name is text above numbers, or a new value above a few repeated values.
            has_few_values = len(set(column)) <= len(column) / 2
            header_votes += numeric_share >= MIN_NUMERIC_SHARE or (
                cell not in column and has_few_values
            )
    # As pandas writes an array with a named column beside it. A name may also be a value.
    if (
        strong_votes and (num_numbered > 1 or (is_all_text and strong_votes >= data_votes))
    ) or not (rows_below or data_votes):
        return True
    # A short run of consecutive numbers may also be an example.
    if 1 < num_numbered <= 4 or bool(header_votes) == bool(data_votes):
        return None
    return header_votes > 0


def _starts_with_unit_row(rows: list[Row]) -> bool:
    """Return whether the first of the `rows` below a header gives measurement units, such as kg.

    A row of units has no numbers. Its cells are typically in brackets, or lie above at least two
    numeric columns. A row with a date, a time of day, a value such as `<5`, or a value that recurs
    in its column is data instead.
    """
    if len(rows) < 2 or any(map(is_number_in_either_notation, first := rows[0].sampled_cells)):
        return False
    below = [row.sampled_cells for row in rows[1:] if len(row.cells) == len(rows[0].cells)]
    columns = [(cell, _list_present_cells(below, place)) for place, cell in enumerate(first)]
    units = [
        cell
        for cell, column in columns
        if column and all(map(is_number_in_either_notation, column))
    ]
    known = [cell for cell in units if not is_missing(cell)]
    has_data = any(map(DATA_VALUE_PATTERN.search, known))
    if not known or has_data or any(cell in values for cell, values in columns):
        return False
    bracketed = all(is_missing(cell) or BRACKETS.fullmatch(cell) for cell in first)
    # Where a cell is empty, a value may be missing; but not all others of an example.
    has_only_units = len(first) > 2 and sum(map(bool, first)) == len(known)
    return bracketed or has_only_units or (len(units) > 1 and len(known) > ("" in units))


def _list_present_cells(rows: list[list[str]], position: int) -> list[str]:
    """Return the non-missing cells of the column at index `position`."""
    return [
        cells[position]
        for cells in rows
        if position < len(cells) and not is_missing(cells[position])
    ]


def parse_delimited_rows(
    lines: Iterable[str], separator: str, strict: bool = False
) -> Iterator[Row]:
    """Split lines into rows as pandas does; a quoted cell may span lines and have any length.

    With `strict`, malformed quoting raises `csv.Error`.
    """
    blank = " \t\r\n".replace(separator, "")
    if separator == " ":
        lines = (line.replace("\t", " ").strip(" \r\n") + "\n" for line in lines)
    lines = (line if line.lstrip(blank) else "\n" for line in lines)
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=strict)
    limit = csv.field_size_limit((1 << 31) - 1)
    last = 0
    try:
        for cells in reader:
            yield Row(cells, last + 1, last := reader.line_num)
    finally:
        csv.field_size_limit(limit)


def _parse_and_strip_rows(lines: list[str], separator: str) -> list[Row]:
    """Split lines of delimited text into rows, and strip the whitespace around each cell."""
    return [
        row._replace(cells=[*map(str.strip, row.cells)])
        for row in parse_delimited_rows(lines, separator)
    ]


def _find_most_common_cell_count(rows: list[Row]) -> int:
    """Return the most common number of cells in a row."""
    return Counter(len(row.cells) for row in rows).most_common(1)[0][0]


def find_separator(lines: list[str], accepts_spaces: bool = True) -> str:
    """Detect a table's column separator: a tab, semicolon, comma, vertical bar or whitespace.

    The candidate that gives the most consistent number of cells per line is preferred. Whitespace
    is returned as " ", and a table with a single column gives ",".
    """
    lines = lines[:SAMPLE_LINES]
    text = "".join(lines)
    present = [each for each in SEPARATORS if each in text or (each == " " and "\t" in text)]
    present = [each for each in present if accepts_spaces or each != " "]
    rows = {
        each: _parse_and_strip_rows(lines, each) if each in present else [] for each in SEPARATORS
    }
    # A title above the table may have as many words as it has columns.
    rows = {each: sample[10:] if len(sample) > 20 else sample for each, sample in rows.items()}
    regularity = {each: _score_table_likeness(rows[each]) for each in SEPARATORS}
    best = max(SEPARATORS, key=lambda each: regularity[each])
    if best == " ":
        # Cells may have spaces: 20 mg,m
        other = max([*SEPARATORS][:-1], key=lambda each: regularity[each])
        words = [cell for row in rows[" "] for cell in row.sampled_cells if " " not in cell]
        joined = [
            word for word in words if other in word and not is_number_in_either_notation(word)
        ]
        if 2 * len(joined) > len(rows[" "]):
            if _count_cells_starting_numeric(rows[other]) >= _count_cells_starting_numeric(
                rows[" "]
            ):
                return other
    return best if any(regularity[best]) else ","


def _count_cells_starting_numeric(rows: list[Row]) -> int:
    """Count the cells whose first word is a number, such as "20" or "20 mg"."""
    return sum(
        is_number_in_either_notation(cell.split(" ")[0])
        for row in rows
        for cell in row.sampled_cells
    )


def _score_table_likeness(rows: list[Row]) -> tuple[float, float]:
    """Score how much `rows` look like a table, to compare candidate column separators.

    Returns:
        The fraction of rows that have the most common number of cells, and, to break ties, the
        fraction of cells that are numbers. Both are 0 if rows typically have a single cell.
    """
    filled = [row for row in rows if any(row.cells)]
    if not filled or (width := _find_most_common_cell_count(filled)) == 1:
        return 0, 0
    cells = [cell for row in filled for cell in row.sampled_cells]
    regular = sum(len(row.cells) == width for row in filled)
    return regular / len(filled), sum(map(is_number_in_either_notation, cells)) / len(cells)


def format_count_note(count: int, noun: str, suffix: str) -> str:
    """Return a note such as `2 lines left out`, pluralizing the noun; "" if the count is 0."""
    return f"{count} {noun}{'s' * (count > 1)} {suffix}" * (count > 0)
