"""A file with a table as a frame: its examples, all of them, with names, numbers and clean text."""

import codecs
import logging
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.data.tables.files.cells import as_text
from fedlocal.data.tables.files.column_names import given_names, places_of, unique
from fedlocal.data.tables.files.column_types import odd_cells, typed, with_whole_numbers
from fedlocal.data.tables.files.damage import are_regular, check_end, check_rows, lines_of
from fedlocal.data.tables.files.encoding import check_western
from fedlocal.data.tables.files.examples import without_empty_rows, without_end, without_names
from fedlocal.data.tables.files.layout import Layout, check_prose, find_layout
from fedlocal.data.tables.files.naming import are_codes, as_parsed, names_in
from fedlocal.data.tables.files.packing import Source, first_bytes, read_parquet, unpacked
from fedlocal.data.tables.files.parsing import parse
from fedlocal.utils.reading import FileRefused, in_memory

log = logging.getLogger(__name__)


class Sheet(NamedTuple):
    """Table of one file.

    Attributes:
        path: The file.
        frame: Columns of float64, int64, bool or text, with unique names; `column 1`, `column 2`,
            ... where the file has none. Missing values are NaN; dates are text.
        notes: What is unlike an ordinary CSV file, in a line.
        units: Unit of each column of numbers whose cells, or a line below the names, state one.
        odd: Cells that make text of a column of numbers, with line and remedy, by its name.
        layout: Choices by which the file was read, as JSON holds them: `decimal`; but for Parquet
            `encoding`, `separator`, the number of lines `above` the table, whether it has a `header`
            and a line of `units`, its rows of `totals`, the notes `below`; a workbook's `sheet`.
        line: Returns the line at which a row of the frame begins, for which it reads the file; the
            row of a sheet, or of Parquet from 1.
    """

    path: Path
    frame: Any
    notes: str
    units: Mapping[str, str]
    odd: Mapping[str, str]
    layout: Mapping[str, Any]
    line: Callable[[int], int]


class _Uses(NamedTuple):
    """Columns that a user names; see `read_sheet`."""

    texts: Collection[str]
    target: str | int | None
    client: str | int | None
    keep: Collection[str | int]


def read_sheet(
    path: Path,
    header: bool | None = None,
    encoding: str | None = None,
    decimal: str | None = None,
    texts: Collection[str] = (),
    target: str | int | None = None,
    client: str | int | None = None,
    keep: Collection[str | int] = (),
    layout: Mapping[str, Any] | None = None,
) -> Sheet:
    """Read a table of text (.csv, .tsv, .txt, .data, .arff; gzipped or not), .xlsx or .parquet.

    Args:
        path: The file. Its content decides, not its name.
        header: Whether the first line names the columns. By default its cells decide.
        encoding: Of text that is neither UTF-8 nor UTF-16, for example "cp1250". By default cp1252
            where the letters are those of western languages.
        decimal: The decimal sign, "." or ",". By default the numbers decide.
        texts: Names or patterns of columns that stay text, whatever their cells mean. Here and
            below a name that no column has stands for one in other letter case.
        target: Column of classes, by name or number. A line says how many words for missing values
            it has, such as None and NA.
        client: Column that names clients; as `target`, and 01234 is another one than 1234.
        keep: Of these two columns those where such words are names.
        layout: Choices of an earlier reading of this file, which are not guessed again. `header`,
            `encoding` and `decimal` go before them.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ModuleNotFoundError: An .xlsx or .parquet file needs a package that is not installed.
        ValueError: No table, a damaged one, one that does not fit into memory, or a choice that
            one of the arguments must make.
    """
    said = {"header": header, "encoding": encoding, "decimal": decimal}
    given = {**(layout or {}), **{key: value for key, value in said.items() if value is not None}}
    if given.get("decimal") not in (None, ".", ","):
        raise ValueError(f"decimal is '.' or ',', got {given['decimal']!r}")
    try:
        codecs.lookup(given.get("encoding", "utf-8"))
    except LookupError:
        raise ValueError(f"there is no encoding {given['encoding']!r}; try 'cp1252'") from None
    path, uses = Path(path), _Uses(texts, target, client, keep)
    with in_memory(path):
        if first_bytes(path) == b"PAR1":
            return _parquet(path, uses)
        with unpacked(path, given.get("sheet")) as source:
            return _decoded(source, {**given, **source.fixed}, uses)


def say_odd(path: Path, odd: Mapping[str, str]) -> None:
    """Name the cells that make text of columns; see `Sheet.odd`."""
    told = [f"column {name} is text because of {why}" for name, why in odd.items()]
    if told:
        more = f"; so are {len(told) - 5} more columns" * (len(told) > 5)
        log.warning("%s: %s%s", path, "; ".join(told[:5]), more)


def read_frame(path: Path, *given: Any, **named: Any) -> Any:
    """Return the frame of `read_sheet`, whose `attrs["read_as"]` are its notes."""
    sheet = read_sheet(path, *given, **named)
    say_odd(path, sheet.odd)
    sheet.frame.attrs["read_as"] = sheet.notes
    return sheet.frame


def _parquet(path: Path, uses: _Uses) -> Sheet:
    frame = read_parquet(path)
    frame.columns = names = unique(map(str, frame.columns))
    codes = {k for k in places_of(names, [uses.client]) if are_codes(as_text(frame[names[k]]))}
    texts = {names[place] for place in places_of(names, uses.texts, patterns=True) | codes}
    frame, units = typed(path, frame, ".", texts)
    odd = odd_cells(frame, ".", texts, lambda rows: [row + 1 for row in rows])
    notes = ", ".join(f"{name} in {unit}" for name, unit in units.items())
    line = range(1, len(frame) + 1).__getitem__
    return Sheet(path, with_whole_numbers(frame), notes, units, odd, {"decimal": "."}, line)


def _decoded(source: Source, given: Mapping[str, Any], uses: _Uses) -> Sheet:
    try:
        try:
            return _sheet(source, given, uses)
        except UnicodeDecodeError as error:
            check_western(source.path, source.file, given.get("encoding") or error.encoding)
            return _sheet(source, {**given, "encoding": "cp1252"}, uses)
    except FileRefused:
        check_prose(source)
        raise


def _sheet(source: Source, given: Mapping[str, Any], uses: _Uses) -> Sheet:
    layout, chosen, notes = find_layout(source, given)
    frame, codes = _parsed(source, layout, uses)
    frame, called, gaps = _columns(source, layout, frame)
    frame, repeated = without_names(frame, called if layout.names else {})
    filled = without_empty_rows(frame)
    empty = len(frame) - len(filled)
    frame, end, below = without_end(filled, {**given, **chosen})
    names = {place: called.get(place, "") for place in frame.columns.tolist()}
    names = dict(zip(names, unique(names.values()), strict=True))
    frame.columns = listed = [*names.values()]
    texts = {listed[place] for place in places_of(listed, uses.texts, patterns=True)}
    texts |= {names[place] for place in codes}
    filled, units = typed(source.path, frame, layout.decimal, texts)
    # Signs for missing numbers are known only now.
    frame = without_empty_rows(filled)
    if empty := empty + len(filled) - len(frame):
        below.append(f"{empty} row{'s' * (empty > 1)} without values left out")
    notes += [*gaps, *repeated, *below, *(f"{name} in {unit}" for name, unit in units.items())]
    kinds = zip(names.items(), frame.dtypes, strict=True) if layout.units else ()
    stated = dict(enumerate(layout.units))
    units = {
        name: stated[k] for (k, name), its in kinds if its.kind in "if" and stated.get(k)
    } | units
    odd = odd_cells(frame, layout.decimal or ".", texts, partial(lines_of, source, layout))
    line = partial(_line, source.path, given.get("sheet"), layout, frame.index)
    frame = with_whole_numbers(frame.reset_index(drop=True))
    told = ", ".join(filter(None, [source.note, *notes]))
    return Sheet(source.path, frame, told, units, odd, {**source.fixed, **chosen, **end}, line)


def _parsed(source: Source, layout: Layout, uses: _Uses) -> tuple[Any, list[int]]:
    """Return all rows, and the places of classes or clients whose names are codes."""
    names = unique([""] * layout.shifted + (layout.names or [""] * layout.width))
    # A target of numbers is left to pandas.
    named = places_of(names, [uses.client]) | (places_of(names, [uses.target]) & {*layout.texts})
    frame, kept, codes = parse(source, layout, named), places_of(names, uses.keep), []
    for place in sorted(named):
        cells = names_in(source.path, names[place], frame[place], place in kept)
        codes += [place] if are_codes(cells) else []
        is_text = place in codes or place in places_of(names, uses.texts)
        frame[place] = cells if is_text else as_parsed(cells)
    return frame, codes


def _columns(source: Source, layout: Layout, frame: Any) -> tuple[Any, dict[int, str], list[str]]:
    """Return the columns with a name or a value, the names by their places, and notes on others."""
    names = given_names(source, layout, frame)
    last = frame[len(names) - 1]
    if last.hasnans and not are_regular(source, layout, len(names)):
        check_rows(source, layout, len(names))
    check_end(source, layout, last)
    gaps = [place for place, name in enumerate(names) if not name and not frame[place].count()]
    if len(gaps) == len(names):
        raise FileRefused(f"{source.path}: holds no table")
    notes = [f"{len(gaps)} empty column{'s' * (len(gaps) > 1)} left out"] if gaps else []
    frame = frame.drop(columns=[*gaps, *frame.columns[len(names) :]])
    return frame, {place: name for place, name in enumerate(names) if name}, notes


def _line(path: Path, sheet: str | None, layout: Layout, rows: Any, row: int) -> int:
    with unpacked(path, sheet) as source:
        return lines_of(source, layout, [rows[row]])[0]
