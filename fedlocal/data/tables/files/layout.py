"""How a text file holds its table, decided from its first lines."""

import codecs
import csv
import io
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import BinaryIO

from fedlocal.data.tables.files.cells import (
    MISSING,
    MISSING_NUMBERS,
    decimal_sign,
    is_number,
    is_truth,
)
from fedlocal.data.tables.files.encoding import marked_encoding, other_kind
from fedlocal.utils.reading import FileRefused

# In the order of preference where several would do. A space stands for any run of white space.
SEPARATORS = {"\t": "tabs", ";": "semicolons", ",": "commas", "|": "bars", " ": "spaces"}
# Bytes of a sample, the lines that it has at least, as those of wide tables are long, and the lines
# of it that count.
SAMPLE, LINES, MOST_LINES = 1 << 18, 20, 500
# Names of a last row with totals, without a colon.
TOTALS = {
    *("total", "totals", "grand total", "sum", "average", "mean"),
    *("summe", "gesamt", "gesamtsumme", "insgesamt", "durchschnitt", "mittelwert"),
    *("somme", "moyenne", "totale", "somma", "media", "suma", "totaal"),
}
# A column with this share of numbers is one of numbers, whose other cells may be missing values.
MOSTLY = 0.9
# A part of a date or of a time of day, or a number below or above a limit.
VALUE = re.compile(r"\d([-./])\d+\1\d|\d:\d\d|^[<>\u2264\u2265]")


@dataclass(frozen=True)
class Layout:
    """How to read the table.

    Attributes:
        encoding: Python's name.
        separator: One of `SEPARATORS`.
        decimal: The decimal sign, or None if no number shows it.
        start: Bytes before the first example.
        lines: Lines before the first example.
        names: Of the columns; None without a header.
        width: Most cells of a row in the sample.
        usual: Cells of most examples in the sample.
        texts: Places of columns that have only text in the sample.
        notes: What is unlike an ordinary file.
    """

    encoding: str
    separator: str
    decimal: str | None
    start: int
    lines: int
    names: list[str] | None
    width: int
    usual: int
    texts: list[int]
    notes: list[str]


@dataclass(frozen=True)
class Row:
    """Cells of a row, and the number of its last line."""

    cells: list[str]
    line: int

    @property
    def filled(self) -> int:
        return sum(map(bool, self.cells))


def find_layout(
    path: Path, file: BinaryIO, header: bool | None, encoding: str | None, decimal: str | None
) -> Layout:
    """Decide how to read a file from its first lines.

    Args:
        path: Its name, for messages.
        file: Its content, unpacked, at the beginning.
        header: Whether the first line names the columns; None to decide.
        encoding: Python's name; None to decide.
        decimal: The decimal sign; None to decide.

    Raises:
        ValueError: Nothing in it, or a choice that its user must make.
    """
    sample, whole = _sample(file)
    mark, marked = marked_encoding(sample)
    encoding = marked if mark or encoding is None else encoding
    if kind := other_kind(sample[mark:], encoding):
        raise FileRefused(f"{path}: no table but {kind}")
    text = codecs.getincrementaldecoder(encoding)().decode(sample[mark:], final=whole)
    lines = io.StringIO(text, newline="").readlines()
    whole, lines = whole and len(lines) <= MOST_LINES, lines[:MOST_LINES]
    separator, shown = _declared_separator(lines)
    separator = separator or _separator(shown[: MOST_LINES // 5])
    rows = _rows(shown, separator)[: None if whole else -1]
    filled = [row for row in rows if row.filled]
    if not filled:
        raise FileRefused(f"{path}: holds no table")
    width = _usual(filled)
    titles = 0 if header is False else _titles(filled, width)
    table = filled[titles:]
    if table[0].cells[0].startswith("#"):
        # numpy.savetxt writes the names as a comment.
        first = table[0].cells[0].lstrip("# ")
        table[0] = Row([first, *table[0].cells[1:]] if first else table[0].cells[1:], table[0].line)
    if header is None:
        header = _has_header(path, table)
        if titles and not header:
            raise FileRefused(
                f"{path}, line {filled[0].line}: no row of the table ({_shown(filled[0])}), and no"
                " names of columns follow; delete it, or write the names below"
            )
    examples = table[header:]
    if not examples:
        raise FileRefused(f"{path}: no examples below the header {_shown(table[0])}")
    units = header and _is_units(examples)
    if header:
        before = table[units].line
    else:
        before = max((row.line for row in rows if row.line < table[0].line), default=0)
    decimal = decimal or decimal_sign([cell for row in examples[units:] for cell in row.cells])
    notes = [
        f"encoding {encoding}" if encoding != "utf-8" else "",
        f"separated by {SEPARATORS[separator]}" if separator != "," else "",
        "decimal commas" if decimal == "," else "",
        f"{titles} line{'s' * (titles > 1)} above the header left out" if titles else "",
        f"line {table[1].line} ({_shown(table[1])}) left out" if units else "",
        "" if header else "no header",
    ]
    return Layout(
        encoding=encoding,
        separator=separator,
        decimal=decimal or ("." if separator == "," else None),
        start=mark + len("".join(lines[:before]).encode(encoding)),
        lines=before,
        names=table[0].cells if header else None,
        width=max(len(row.cells) for row in table),
        usual=_usual(examples[units:]),
        texts=_texts(examples[units:]),
        notes=[note for note in notes if note],
    )


def is_prose(file: BinaryIO) -> bool:
    """Whether a file has sentences, which no separator splits into rows of one length."""
    file.seek(0)
    sample, _ = _sample(file)
    mark, encoding = marked_encoding(sample)
    if other_kind(sample[mark:], encoding):
        return False
    text = sample[mark:].decode("latin-1" if encoding == "utf-8" else encoding, "replace")
    # Lines of a letter often end in a comma.
    lines = [line.strip(" ,") for line in re.split(r"[\r\n]+", text)]
    lines = [line for line in lines if line][: MOST_LINES // 5]
    text = "\n".join(lines)
    return (
        len(text.split()) >= 3 * len(lines) > 3
        and 20 * len(re.findall(r"\d", text)) < len(text)
        and all(_regularity(_rows(lines, each))[0] <= 0.5 for each in SEPARATORS)
    )


def cells_of(lines: Iterable[str], separator: str) -> Iterator[tuple[int, list[str]]]:
    """Split lines into cells, and give each row with the number of its last line.

    A quoted cell may span several lines, and be of any length.
    """
    if separator == " ":
        lines = (line.replace("\t", " ").strip() + "\n" for line in lines)
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
    limit = csv.field_size_limit((1 << 31) - 1)
    try:
        for cells in reader:
            yield reader.line_num, cells
    finally:
        csv.field_size_limit(limit)


def _rows(lines: list[str], separator: str) -> list[Row]:
    return [
        Row([unicodedata.normalize("NFC", cell).strip() for cell in cells], line)
        for line, cells in cells_of(lines, separator)
    ]


def _usual(rows: list[Row]) -> int:
    """Return the commonest number of cells."""
    return Counter(len(row.cells) for row in rows).most_common(1)[0][0]


def _sample(file: BinaryIO) -> tuple[bytes, bool]:
    """Return the first lines, and whether these are all."""
    sample = b""
    while chunk := file.read(max(SAMPLE, len(sample))):
        sample += chunk
        if len(sample) >= SAMPLE and len(re.findall(rb"\r\n?|\n", sample)) >= LINES:
            return sample, False
    return sample, True


def _declared_separator(lines: list[str]) -> tuple[str | None, list[str]]:
    """Return what a first line `sep=;` says, which Excel understands, and the lines without it."""
    match = re.fullmatch(r'"?sep=(.)"?\s*', lines[0], re.IGNORECASE) if lines else None
    return (None, lines) if match is None else (match[1], ["\n", *lines[1:]])


def _separator(lines: list[str]) -> str:
    """Return what splits the lines most regularly; a comma if all have one cell."""
    rows = {each: _rows(lines, each) for each in SEPARATORS}
    # A title above the table may have as many words as it has columns.
    rows = {each: some[10:] if len(some) > 20 else some for each, some in rows.items()}
    regularity = {each: _regularity(rows[each]) for each in SEPARATORS}
    best = max(SEPARATORS, key=lambda each: regularity[each])
    if best == " ":
        # Cells may have spaces: 20 mg,m
        other = max([*SEPARATORS][:-1], key=lambda each: regularity[each])
        words = [cell for row in rows[" "] for cell in row.cells if " " not in cell]
        joined = [word for word in words if other in word and not _is_number(word)]
        if 2 * len(joined) > len(rows[" "]) and _leading(rows[other]) >= _leading(rows[" "]):
            return other
    return best if any(regularity[best]) else ","


def _leading(rows: list[Row]) -> int:
    """Return how many cells begin with a number, which a unit may follow."""
    return sum(_is_number(cell.split(" ")[0]) for row in rows for cell in row.cells)


def _regularity(rows: list[Row]) -> tuple[float, float]:
    """Return the share of rows with the commonest number of cells, and that of numbers."""
    filled = [row for row in rows if row.filled]
    sizes = Counter(len(row.cells) for row in filled)
    if not sizes:
        return 0, 0
    width, count = sizes.most_common(1)[0]
    if width == 1:
        return 0, 0
    cells = [cell for row in filled for cell in row.cells]
    numbers = sum(map(_is_number, cells))
    return count / len(filled), numbers / len(cells)


def _titles(rows: list[Row], width: int) -> int:
    """Return how many rows stand above the table: they fill half of its columns at most."""
    for place, row in enumerate(rows):
        text = any(cell and not _is_number(cell) for cell in row.cells)
        if not row.cells[-1] and _are_names(rows[place + 1 :], width):
            return place + 1
        if not text or 2 * row.filled > width or width == 1:
            return place
    return 0


def _are_names(rows: list[Row], width: int) -> bool:
    """Return whether the first row names each column, and the second is an example."""
    if len(rows) < 2 or len(rows[0].cells) != width or any(map(_is_missing, rows[0].cells)):
        return False
    return not any(map(_is_number, rows[0].cells)) and any(map(_is_number, rows[1].cells))


def _has_header(path: Path, rows: list[Row]) -> bool:
    """Whether the first row names the columns, by what stands below each of its cells."""
    first = rows[0]
    below = rows[1 + _is_units(rows[1:]) :]
    if len(below) > 1 and is_total(next(filter(None, below[-1].cells))):
        below = below[:-1]
    if not any(map(_is_number, first.cells)):
        # Files that were put together repeat the names.
        below = [row for row in below if row.cells != first.cells]
    names = examples = certain = 0
    count = _count(first.cells)
    numbered = count > 4
    # Few numbers may be those of an example all the same.
    unsure = 1 < count < 5
    for place, cell in enumerate(first.cells):
        column = [row.cells[place] for row in below if place < len(row.cells)]
        column = [each for each in column if not _is_missing(each)]
        if _is_number(cell) or cell in MISSING:
            examples += not numbered
            names += numbered
        elif column and not _is_missing(cell):
            numbers = sum(map(_is_number, column)) / len(column)
            certain += numbers == 1
            examples += numbers < MOSTLY and cell in column
            # Among numbers, or among few values that come again and again.
            names += numbers >= MOSTLY or (
                cell not in column and len(set(column)) <= len(column) / 2
            )
    texts = not any(map(_is_number, first.cells))
    if certain and (count > 1 or (texts and certain >= examples)):
        # As pandas writes an array with a named column beside it. A name may also be a value.
        return True
    if not below and not examples:
        raise FileRefused(f"{path}: no examples below the header {_shown(first)}")
    if unsure or bool(names) == bool(examples):
        raise FileRefused(
            f"{path}, line {first.line}: cannot tell whether it names the columns or is an example"
            f" ({_shown(first)}); say header=True or header=False (on the command line"
            " dataset.header=true or dataset.header=false)"
        )
    return names > 0


def _is_units(rows: list[Row]) -> bool:
    """Whether the first row has no number, and the others have numbers in two columns or more.

    A date, a time of day or `<5` is no unit: that row is an example.
    """
    below = rows[1:]
    if not below or any(map(_is_number, rows[0].cells)):
        return False
    first = rows[0]
    columns = zip(*(row.cells for row in below if len(row.cells) == len(first.cells)), strict=True)
    present = [[cell for cell in column if not _is_missing(cell)] for column in columns]
    numbers = [bool(column) and all(map(_is_number, column)) for column in present]
    units = [cell for cell, number in zip(first.cells, numbers, strict=False) if number]
    known = [cell for cell in units if not _is_missing(cell)]
    # Where a cell is empty, a value may be missing.
    return len(units) > 1 and len(known) > ("" in units) and not any(map(VALUE.search, known))


def _texts(rows: list[Row]) -> list[int]:
    columns = zip_longest(*(row.cells for row in rows), fillvalue="")
    known = [[cell for cell in column if not _is_missing(cell)] for column in columns]
    return [
        place
        for place, column in enumerate(known)
        if column and not any(_is_number(cell) or is_truth(cell) for cell in column)
    ]


def is_total(cell: str) -> bool:
    """Whether a cell may name a row of totals."""
    return cell.rstrip(" :").lower() in TOTALS


def _is_number(cell: str) -> bool:
    return is_number(cell, ".") or is_number(cell, ",")


def _is_missing(cell: str) -> bool:
    return not cell or cell in MISSING or cell.lower() in MISSING_NUMBERS


def _shown(row: Row) -> str:
    return ", ".join(row.cells)[:80]


def _count(cells: list[str]) -> int:
    """Return how many numbers count the columns from 0, as pandas names them, or years."""
    numbers = [int(cell) for cell in cells if re.fullmatch(r"\d{1,4}", cell)]
    rising = numbers == list(range(numbers[0], numbers[0] + len(numbers))) if numbers else False
    named = rising and (numbers[0] == 0 or 1900 <= numbers[0] <= 2100)
    return len(numbers) if named else 0
