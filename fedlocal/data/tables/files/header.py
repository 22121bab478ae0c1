"""Detect the leading rows of a table: titles, column names and units."""

import re
from collections.abc import Collection

from fedlocal.data.tables.files.cells import is_missing, is_number_in_either_notation
from fedlocal.data.tables.files.examples import ReadOptions, is_summary_row_label
from fedlocal.data.tables.files.packing import Source
from fedlocal.data.tables.files.separator import Row, find_most_common_cell_count

# A column with this share of numbers counts as numeric; its other cells may be missing values.
MIN_NUMERIC_SHARE = 0.9
# Data that is not a plain number: a date, a time, a censored value (<5), or (12) or 12- for -12.
DATA_VALUE_PATTERN = re.compile(
    r"\d([-./])\d+\1\d|\d:\d\d|^[<>\u2264\u2265]|^\([\d.,]{2,}\)$|^[\d.,]+-$"
)
BRACKETS = re.compile(r"\[([^][]*)\]|\(([^()]*)\)")


def find_header(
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
    if header is None and _has_expected_name(first, below, options.get("names", ())):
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
    width = find_most_common_cell_count(rows)
    for index, row in enumerate(rows):
        if not row.cells[-1] and _has_full_header(rows[index + 1 :], width):
            return index + 1
        if (
            not row.cells[0]
            and row.num_filled == width - 1
            and not _has_full_header(rows[index + 1 :], width)
        ):
            # R and pandas leave the first name out.
            return index
        has_text = any(
            cell and not is_number_in_either_notation(cell) for cell in row.sampled_cells
        )
        if not has_text or 2 * row.num_filled > width or width == 1:
            return index
    return 0


def _has_full_header(rows: list[Row], width: int) -> bool:
    """Return whether `rows` begin with a complete header that is followed by data.

    The first row must have `width` cells, none of them missing or numeric. The second row must
    contain a number.
    """
    if len(rows) < 2 or len(rows[0].cells) != width or any(map(is_missing, rows[0].cells)):
        return False
    return not any(map(is_number_in_either_notation, rows[0].sampled_cells)) and any(
        map(is_number_in_either_notation, rows[1].sampled_cells)
    )


def _select_data_rows(first_row: Row, rows: list[Row]) -> list[Row]:
    """Return the data rows among `rows`, without repeated headers, trailing totals or footnotes.

    `first_row` is the table's first row, which may be its header, and `rows` are the rows below it.
    """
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


def _has_expected_name(row: Row, rows_below: list[Row], names: Collection[str]) -> bool:
    """Return whether a row has one of these names. One that recurs below it, as y, is a value."""
    below = [one.cells for one in rows_below if one.cells != row.cells]
    return any(
        cell.lower() in names and cell not in _list_present_cells(below, position)
        for position, cell in enumerate(row.cells)
    )


def _is_header_row(row: Row, rows_below: list[Row]) -> bool | None:
    """Return whether a row is a header, judging by the cells below it; None if in doubt."""
    first = row.sampled_cells
    num_numbered = _count_integer_column_names(row.cells)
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
    return (
        None
        if 1 < num_numbered <= 4 or bool(header_votes) == bool(data_votes)
        else header_votes > 0
    )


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
    if (
        not known
        or any(map(DATA_VALUE_PATTERN.search, known))
        or any(cell in values for cell, values in columns)
    ):
        return False
    bracketed = all(is_missing(cell) or BRACKETS.fullmatch(cell) for cell in first)
    # Where a cell is empty, a value may be missing; but not all others of an example.
    has_only_units = len(first) > 2 and sum(map(bool, first)) == len(known)
    return bracketed or has_only_units or (len(units) > 1 and len(known) > ("" in units))


def parse_unit(cell: str) -> str:
    """Extract the measurement unit from a cell below a column name: "[kg]" gives "kg".

    A placeholder for no unit, such as "-", gives "".
    """
    bare = cell[1:-1].strip() if BRACKETS.fullmatch(cell) else cell
    return "" if is_missing(bare) else bare


def _list_present_cells(rows: list[list[str]], position: int) -> list[str]:
    """Return the non-missing cells of the column at index `position`."""
    return [
        cells[position]
        for cells in rows
        if position < len(cells) and not is_missing(cells[position])
    ]


def _count_integer_column_names(cells: list[str]) -> int:
    """Count the integers in a possible header row if they look like column names; else return 0.

    They look like names if they are consecutive and start at 0, as pandas' default names do, or at
    a year from 1900 to 2100.
    """
    numbers = [int(cell) for cell in cells if cell.isdecimal() and len(cell) < 5]
    rising = bool(numbers) and numbers == list(range(numbers[0], numbers[0] + len(numbers)))
    return len(numbers) if rising and (numbers[0] == 0 or 1900 <= numbers[0] <= 2100) else 0
