"""Which of the first rows are no examples: titles, the names of the columns, their units."""

import re

from fedlocal.data.tables.files.cells import is_missing, is_numeric
from fedlocal.data.tables.files.examples import is_total
from fedlocal.data.tables.files.separator import Row, usual

# A column with this share of numbers is one of numbers, whose other cells may be missing values.
MOSTLY = 0.9
# A part of a date or of a time, a number beyond a limit, or an accountant's negative one.
VALUE = re.compile(r"\d([-./])\d+\1\d|\d:\d\d|^[<>\u2264\u2265]|^\([\d.,]{2,}\)$|^[\d.,]+-$")
BRACKETS = re.compile(r"\[([^][]*)\]|\(([^()]*)\)")


def count_titles(rows: list[Row]) -> int:
    """Return how many rows stand above the table: they fill half of its columns at most."""
    width = usual(rows)
    for place, row in enumerate(rows):
        if not row.cells[-1] and _are_names(rows[place + 1 :], width):
            return place + 1
        text = any(cell and not is_numeric(cell) for cell in row.some)
        if not text or 2 * row.filled > width or width == 1:
            return place
    return 0


def _are_names(rows: list[Row], width: int) -> bool:
    """Return whether the first row names each column, and the second is an example."""
    if len(rows) < 2 or len(rows[0].cells) != width or any(map(is_missing, rows[0].cells)):
        return False
    return not any(map(is_numeric, rows[0].some)) and any(map(is_numeric, rows[1].some))


def has_header(rows: list[Row]) -> bool | None:
    """Whether the first row names the columns, by what stands below its cells; None if in doubt."""
    first = rows[0].some
    below = [row.some for row in rows[1 + has_units(rows[1:]) :]]
    if len(below) > 1 and is_total(next(filter(None, below[-1]), "")):
        below = below[:-1]
    if texts := not any(map(is_numeric, first)):
        # Files that were put together repeat the names.
        below = [cells for cells in below if cells != first]
    names = examples = certain = 0
    count = _count(rows[0].cells)
    for place, cell in enumerate(first):
        column = _present(below, place)
        if is_numeric(cell) or cell == "?":
            examples += count <= 4
            names += count > 4
        elif column and not is_missing(cell):
            numbers = sum(map(is_numeric, column)) / len(column)
            certain += numbers == 1
            examples += numbers < MOSTLY and cell in column
            # Among numbers, or among few values that come again and again.
            few = len(set(column)) <= len(column) / 2
            names += numbers >= MOSTLY or (cell not in column and few)
    # As pandas writes an array with a named column beside it. A name may also be a value.
    if (certain and (count > 1 or (texts and certain >= examples))) or not (below or examples):
        return True
    # Few numbers may be those of an example all the same.
    return None if 1 < count <= 4 or bool(names) == bool(examples) else names > 0


def has_units(rows: list[Row]) -> bool:
    """Whether the first row has no number, and stands above two columns of them or in brackets.

    A date, a time of day, `<5` or a value of its column is no unit: that row is an example.
    """
    if len(rows) < 2 or any(map(is_numeric, first := rows[0].some)):
        return False
    below = [row.some for row in rows[1:] if len(row.cells) == len(rows[0].cells)]
    columns = [(cell, _present(below, place)) for place, cell in enumerate(first)]
    units = [cell for cell, column in columns if column and all(map(is_numeric, column))]
    known = [cell for cell in units if not is_missing(cell)]
    if not known or any(map(VALUE.search, known)) or any(cell in its for cell, its in columns):
        return False
    bracketed = all(is_missing(cell) or BRACKETS.fullmatch(cell) for cell in first)
    # Where a cell is empty, a value may be missing.
    return bracketed or (len(units) > 1 and len(known) > ("" in units))


def unit_in(cell: str) -> str:
    """Return the unit that a cell of the line of units states.

    >>> [unit_in(cell) for cell in ("[kg]", "(mg/dl)", "ml/(kg min)", "-", "[-]")]
    ['kg', 'mg/dl', 'ml/(kg min)', '', '']
    """
    bare = cell[1:-1].strip() if BRACKETS.fullmatch(cell) else cell
    return "" if is_missing(bare) else bare


def _present(rows: list[list[str]], place: int) -> list[str]:
    return [cells[place] for cells in rows if place < len(cells) and not is_missing(cells[place])]


def _count(cells: list[str]) -> int:
    """Return how many numbers count the columns from 0, as pandas names them, or years."""
    numbers = [int(cell) for cell in cells if cell.isdecimal() and len(cell) < 5]
    rising = bool(numbers) and numbers == list(range(numbers[0], numbers[0] + len(numbers)))
    return len(numbers) if rising and (numbers[0] == 0 or 1900 <= numbers[0] <= 2100) else 0
