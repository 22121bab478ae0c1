"""How a text holds its table: the choices that are given, and guesses for the others."""

import codecs
import io
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from fedlocal.data.tables.files.cells import decimal_sign, is_missing, is_numeric, is_truth
from fedlocal.data.tables.files.encoding import marked_encoding, other_kind
from fedlocal.data.tables.files.header import count_titles, has_header, has_units, unit_in
from fedlocal.data.tables.files.packing import Source
from fedlocal.data.tables.files.separator import (
    SEPARATORS,
    Row,
    find_separator,
    is_prose,
    rows_of,
    usual,
)
from fedlocal.utils.reading import FileRefused

# Bytes of a sample, the lines that it has at least, as those of wide tables are long, and the lines
# of it that count.
SAMPLE, LINES, MOST_LINES = 1 << 18, 20, 500


class Layout(NamedTuple):
    """How to read the examples.

    Attributes:
        encoding: Python's name.
        separator: One of `SEPARATORS`.
        decimal: The decimal sign, or None if no number shows it.
        start: Bytes before the first example.
        lines: Lines before the first example.
        names: Of the columns; None without a header.
        shifted: Whether examples have a cell more than there are names, as R writes them.
        units: Of the columns, from a line below the names.
        width: Most cells of a row in the sample.
        usual: Cells of most examples in the sample.
        texts: Places of columns that have only text in the sample.
    """

    encoding: str
    separator: str
    decimal: str | None
    start: int
    lines: int
    names: list[str] | None
    shifted: bool
    units: list[str]
    width: int
    usual: int
    texts: list[int]


def find_layout(
    source: Source, given: Mapping[str, Any]
) -> tuple[Layout, dict[str, Any], list[str]]:
    """Return the layout by the first lines, all choices, and notes on what is unlike ordinary CSV.

    Args:
        source: The text.
        given: Choices that are made; see `Sheet.layout`.

    Raises:
        ValueError: Nothing in it, or a choice that its user must make.
    """
    mark, encoding, lines, whole = _first_lines(source, given.get("encoding"))
    # Excel understands such a first line.
    declared = re.fullmatch(r'"?sep=(.)"?\s*', lines[0], re.IGNORECASE) if lines else None
    shown = ["\n", *lines[1:]] if declared else lines
    separator = given.get("separator") or (declared[1] if declared else find_separator(shown))
    rows = [row for row in rows_of(shown, separator)[: None if whole else -1] if any(row.cells)]
    if not rows or rows[-1].line <= given.get("above", 0):
        raise FileRefused(f"{source.path}: holds no table")
    titles, header, units = _head(source, rows, given)
    first, examples = _uncommented(rows[titles]), rows[titles + header + units :]
    if not examples:
        raise FileRefused(f"{source.path}: no examples below the header {first}")
    decimal = given["decimal"] if "decimal" in given else _decimal(examples, separator)
    before = rows[titles + units].last if header else first.line - 1
    layout = Layout(
        *(
            encoding,
            separator,
            decimal,
            mark + len("".join(lines[:before]).encode(encoding)),
            before,
        ),
        names=first.cells if header else None,
        shifted=header and any(examples[0].cells[len(first.cells) :]),
        units=[*map(unit_in, rows[titles + 1].cells)] if units else [],
        width=max(len(row.cells) for row in (first, *rows[titles + header :])),
        usual=usual(examples),
        texts=_texts(examples),
    )
    chosen = {"encoding": encoding, "separator": separator, "decimal": decimal}
    chosen |= {"above": first.line - 1, "header": header, "units": units}
    notes = [
        f"encoding {encoding}" if encoding != "utf-8" else "",
        f"separated by {SEPARATORS.get(separator, separator)}" if separator != "," else "",
        "decimal commas" if decimal == "," else "",
        f"{titles} line{'s' * (titles > 1)} above the header left out" if titles else "",
        f"line {source.line(rows[titles + 1].line)} ({rows[titles + 1]}) left out" if units else "",
        "" if header else "no header",
    ]
    return layout, chosen, notes


def check_prose(source: Source) -> None:
    """Refuse running text."""
    source.file.seek(0)
    sample = source.file.read(SAMPLE)
    mark, encoding = marked_encoding(sample)
    text = sample[mark:].decode("latin-1" if encoding == "utf-8" else encoding, "replace")
    if not other_kind(sample[mark:], encoding) and is_prose(text):
        raise FileRefused(f"{source.path}: no table but running text") from None


def _first_lines(source: Source, encoding: str | None) -> tuple[int, str, list[str], bool]:
    """Return the length of the byte order mark, the encoding, lines, and whether these are all."""
    source.file.seek(0)
    sample, whole = b"", False
    while not whole and (len(sample) < SAMPLE or max(map(sample.count, b"\r\n")) < LINES):
        part = source.file.read(max(SAMPLE, len(sample)))
        sample, whole = sample + part, not part
    mark, marked = marked_encoding(sample[:SAMPLE])
    encoding = marked if mark or encoding is None else encoding
    if kind := other_kind(sample[mark:SAMPLE], encoding):
        raise FileRefused(f"{source.path}: no table but {kind}")
    text = codecs.getincrementaldecoder(encoding)().decode(sample[mark:], final=whole)
    lines = io.StringIO(text, newline="").readlines()
    return mark, encoding, lines[:MOST_LINES], whole and len(lines) <= MOST_LINES


def _head(source: Source, rows: list[Row], given: Mapping[str, Any]) -> tuple[int, bool, bool]:
    """Return the number of titles, and whether names and units follow."""
    header = given.get("header")
    if "above" in given:
        titles = sum(row.line <= given["above"] for row in rows)
    else:
        titles = 0 if header is False else count_titles(rows)
    table = [_uncommented(rows[titles]), *rows[titles + 1 :]]
    if header is None and (header := has_header(table)) is None:
        raise source.refused(
            table[0].line,
            f"cannot tell whether it names the columns or is an example ({table[0]}); say header="
            "True or header=False (on the command line dataset.header=true or dataset.header=false)",
        )
    if titles and not header:
        raise source.refused(
            rows[0].line,
            f"no row of the table ({rows[0]}), and no names of columns follow; delete it, or write"
            " the names below",
        )
    units = header and (given["units"] if "units" in given else has_units(table[1:]))
    return titles, bool(header), bool(units)


def _uncommented(row: Row) -> Row:
    """Return names without the `#` that numpy.savetxt writes before them."""
    if not row.cells[0].startswith("#"):
        return row
    return row._replace(cells=[*filter(None, [row.cells[0].lstrip("# ")]), *row.cells[1:]])


def _decimal(rows: list[Row], separator: str) -> str | None:
    sign = decimal_sign(cell for row in rows for cell in row.some)
    sign = sign or decimal_sign(cell for row in rows for cell in row.cells)
    return sign or ("." if separator == "," else None)


def _texts(rows: list[Row]) -> list[int]:
    def is_text(place: int) -> bool:
        cells = {row.cells[place] for row in rows if place < len(row.cells)}
        known = [cell for cell in cells if not is_missing(cell)]
        return bool(known) and not any(is_numeric(cell) or is_truth(cell) for cell in known)

    longest = max((row.cells for row in rows), key=len)
    return [place for place, cell in enumerate(longest) if not is_numeric(cell) and is_text(place)]
