"""Detect the delimiter between the cells of a line."""

import csv
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from fedlocal.data.tables.files.cells import is_number_in_either_notation

# In the order of preference where several would do. A space stands for any run of white space.
SEPARATORS = {"\t": "tabs", ";": "semicolons", ",": "commas", "|": "bars", " ": "spaces"}
# Sample sizes for detection: lines, and cells at either end of a long row.
SAMPLE_LINES = 100
CELLS_PER_END = 100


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


def parse_and_strip_rows(lines: list[str], separator: str) -> list[Row]:
    """Split lines of delimited text into rows, and strip the whitespace around each cell."""
    return [
        row._replace(cells=[*map(str.strip, row.cells)])
        for row in parse_delimited_rows(lines, separator)
    ]


def find_most_common_cell_count(rows: list[Row]) -> int:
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
        each: parse_and_strip_rows(lines, each) if each in present else [] for each in SEPARATORS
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
    if not filled or (width := find_most_common_cell_count(filled)) == 1:
        return 0, 0
    cells = [cell for row in filled for cell in row.sampled_cells]
    regular = sum(len(row.cells) == width for row in filled)
    return regular / len(filled), sum(map(is_number_in_either_notation, cells)) / len(cells)
