"""A file with a table as a frame: its examples, all of them, with names, numbers and clean text.

`opening` unpacks the file, `layout` decides from its first lines how it holds the table, pandas
parses it (`parsing`), and `cells` says what text means.
"""

import codecs
import logging
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

from fedlocal.data.tables.columns import texts_of
from fedlocal.data.tables.files.arff import arff_as_csv
from fedlocal.data.tables.files.cells import LARGEST, as_text, clean, is_number, odd_cells
from fedlocal.data.tables.files.encoding import check_western
from fedlocal.data.tables.files.layout import Layout, find_layout, is_prose, is_total
from fedlocal.data.tables.files.naming import are_codes, as_parsed, names_in
from fedlocal.data.tables.files.opening import check_memory, first_sheet, unpacked
from fedlocal.data.tables.files.parsing import (
    are_regular,
    check_end,
    check_quotes,
    check_rows,
    line_of,
    parse,
)
from fedlocal.utils.reading import FileRefused, parsing, regular_file

if TYPE_CHECKING:
    from pandas import DataFrame

log = logging.getLogger(__name__)


class Sheet(NamedTuple):
    """Table of one file.

    Attributes:
        path: The file.
        frame: Columns of float64, int64, bool or text, with unique names; `column 1`, `column 2`,
            ... where the file has none. Missing values are NaN; dates are text.
        notes: What is unlike an ordinary CSV file, in a line.
        units: Unit of each column of numbers whose cells, or a line below the names, state one.
        odd: Cells that make text of a column of numbers, for a message, by its name.
        layout: Choices by which the file was read, as JSON holds them; `decimal` among them.
        line: Returns the line of the file for a row of the frame.
    """

    path: Path
    frame: Any
    notes: str
    units: Mapping[str, str]
    odd: Mapping[str, str]
    layout: Mapping[str, Any]
    line: Callable[[int], int]


class _Given(NamedTuple):
    """Settings of a file by its user; see `read_frame`."""

    header: bool | None
    encoding: str | None
    decimal: str | None
    texts: Collection[str]
    target: str | int | None = None
    client: str | int | None = None
    keep: Collection[str | int] = ()
    above: int = 0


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
    """Read a table; see `read_frame`. With the `layout` of an earlier reading nothing is guessed."""
    frame = _read(path, header, encoding, decimal, texts, target, client, keep)
    told, frame.attrs = frame.attrs, {}
    chosen = {"decimal": told["decimal"]}
    return Sheet(path, frame, told["read_as"], told["units"], told["odd"], chosen, lambda n: n + 2)


def say_odd(path: Path, odd: Mapping[str, str]) -> None:
    """Name the cells that make text of columns; see `Sheet.odd`."""
    if odd:
        log.warning(
            "%s: some cells are no numbers, so these columns are text: %s; for numbers, correct the"
            " cells or leave them empty; write two columns for two numbers, half the limit for a"
            " value below it",
            path,
            ", ".join(f"{name} ({cells})" for name, cells in odd.items()),
        )


def read_frame(path: Path, *given: Any, **named: Any) -> "DataFrame":
    """Return the frame of `read_sheet`, whose `attrs["read_as"]` are its notes."""
    sheet = read_sheet(path, *given, **named)
    say_odd(path, sheet.odd)
    sheet.frame.attrs["read_as"] = sheet.notes
    return sheet.frame


def _read(
    path: Path,
    header: bool | None = None,
    encoding: str | None = None,
    decimal: str | None = None,
    texts: Collection[str] = (),
    target: str | int | None = None,
    client: str | int | None = None,
    keep: Collection[str | int] = (),
) -> "DataFrame":
    """Read a table of text (.csv, .tsv, .txt, .data, .arff; gzipped or not), .xlsx or .parquet.

    The content decides, not the name. `frame.attrs["read_as"]` says in a line what is unlike an
    ordinary CSV file.

    Args:
        path: The file.
        header: Whether the first line names the columns. By default its cells decide.
        encoding: Of text that is neither UTF-8 nor UTF-16, for example "cp1250". By default cp1252
            where the letters are those of western languages.
        decimal: The decimal sign, "." or ",". By default the numbers decide.
        texts: Names or patterns of columns that stay text, whatever their cells mean.
        target: Column of classes, by name or number. A line says how many words for missing values
            it has, such as None and NA.
        client: Column that names clients; as `target`, and 01234 is another one than 1234.
        keep: Of these two columns those where such words are names.

    Returns:
        Columns of float64, int64, bool or text, with unique names; `column 1`, `column 2`, ...
        where the file has none. Missing values are NaN; dates are text.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ModuleNotFoundError: An .xlsx or .parquet file needs a package that is not installed.
        ValueError: No table, a damaged one, one that does not fit into memory, or a choice that
            one of the arguments must make.
    """
    if decimal not in (None, ".", ","):
        raise ValueError(f"decimal is '.' or ',', got {decimal!r}")
    if encoding is not None:
        try:
            codecs.lookup(encoding)
        except LookupError:
            raise ValueError(f"there is no encoding {encoding!r}; try 'cp1252'") from None
    path, given = Path(path), _Given(header, encoding, decimal, texts, target, client, keep)
    check_memory(regular_file(path))
    try:
        with path.open("rb") as file:
            magic = file.read(8)
        if magic.startswith(b"PAR1"):
            return _parquet(path, texts)
        if magic.startswith(b"PK\3\4"):
            with first_sheet(path) as (file, note):
                return _text(path, file, given._replace(encoding="utf-8"), note)
        if magic.startswith(b"\xd0\xcf\x11\xe0"):
            raise FileRefused(f"{path}: an old Excel file; save it as .xlsx or CSV")
        with unpacked(path, magic) as file:
            return _text(path, file, given)
    except MemoryError:
        size = path.stat().st_size / 1e9
        raise FileRefused(
            f"{path}: {size:.2g} GB, and its table does not fit into memory"
        ) from None


def _parquet(path: Path, texts: Collection[str]) -> "DataFrame":
    import pandas as pd

    try:
        import pyarrow  # noqa: F401
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            f"{path} needs pyarrow: pip install 'fedlocal[tables]'"
        ) from error
    with parsing(path, "a .parquet file"):
        frame = pd.read_parquet(path)
    if not isinstance(frame.index, pd.RangeIndex):
        frame = frame.reset_index()
    names = _names([str(name) for name in frame.columns])
    frame = _typed(path, frame.set_axis(names, axis=1), ".", [], lambda row: row + 1, texts)
    return _with_whole_numbers(frame)


def _text(path: Path, file: BinaryIO, given: _Given, note: str = "") -> "DataFrame":
    if found := arff_as_csv(path, file):
        file, above = found
        given, note = given._replace(header=True, above=above), "ARFF"
    file.seek(0)
    try:
        try:
            return _table(path, file, given, note)
        except UnicodeDecodeError as error:
            check_western(path, file, given.encoding or error.encoding)
            file.seek(0)
            return _table(path, file, given._replace(encoding="cp1252"), note)
    except FileRefused:
        if is_prose(file):
            raise FileRefused(f"{path}: no table but running text") from None
        raise


def _table(path: Path, file: BinaryIO, given: _Given, note: str) -> "DataFrame":
    layout = find_layout(path, file, given.header, given.encoding, given.decimal)
    layout = replace(layout, lines=layout.lines + given.above)
    named = _named(layout, given)
    frame = parse(path, file, layout, named)
    texts = [*given.texts]
    for place, name in named.items():
        cells = names_in(path, name, frame[place], name in given.keep)
        texts += [name] if are_codes(cells) else []
        frame[place] = cells if name in texts else as_parsed(cells)
    if any(_has_line_breaks(column) for _, column in frame.items()):
        check_quotes(path, file, layout)
    names = _given_names(path, file, frame, layout)
    if frame.iloc[:, len(names) - 1].hasnans and not are_regular(file, layout, len(names)):
        check_rows(path, file, layout, len(names))
    check_end(path, file, layout, frame.iloc[:, len(names) - 1])
    for column in frame.columns[len(names) :]:
        del frame[column]
    filled = _filled(frame)
    empty = [place for place, name in enumerate(names) if not name and place not in filled]
    frame = frame.drop(columns=empty)
    frame.columns = _names([name for place, name in enumerate(names) if place not in empty])
    frame, others = _examples(frame, layout)
    notes = [note, *layout.notes, *others]
    lines = partial(line_of, file, layout)
    frame = _typed(path, frame, layout.decimal, notes, lines, texts)
    return _with_whole_numbers(_without_empty_rows(frame))


def _named(layout: Layout, given: _Given) -> dict[int, str]:
    """Return the places and names of the columns that name classes or clients."""
    names = _names(layout.names or [""] * layout.width)
    places: dict[Any, int] = {name: place for place, name in enumerate(names)}
    places |= {place: place - 1 for place in range(1, len(names) + 1) if place not in places}
    found = {places.get(each, -1): each == given.client for each in (given.target, given.client)}
    # R names all columns but the first. A target of numbers is left to pandas.
    return {
        place: names[place]
        for place, client in found.items()
        if place >= 0 and len(names) >= layout.usual and (client or place in layout.texts)
    }


def _has_line_breaks(column: Any) -> bool:
    import pandas as pd

    return pd.api.types.is_string_dtype(column) and column.str.contains("\n", regex=False).any()


def _filled(frame: "DataFrame") -> list[Any]:
    return [name for name, column in frame.items() if column.notna().any()]


def _full(frame: "DataFrame") -> list[Any]:
    return [name for name, column in frame.items() if column.notna().all()]


def _given_names(path: Path, file: BinaryIO, frame: "DataFrame", layout: Layout) -> list[str]:
    """Return a name for each column with cells; empty where the file gives none."""
    width = max(_filled(frame), default=0) + 1
    if layout.names is None:
        if width > layout.usual:
            check_rows(path, file, layout, layout.usual)
        return [f"column {place}" for place in range(1, width + 1)]
    names = layout.names
    while names and not names[-1]:
        names = names[:-1]
    if len(layout.names) < width:
        if width == len(names) + 1 and _names_rows(frame) and width - 1 in _full(frame):
            # R names all columns but this one.
            return ["", *names]
        check_rows(path, file, layout, len(layout.names))
    return names + [""] * (width - len(names))


def _names_rows(frame: "DataFrame") -> bool:
    """Whether the first column names or counts the rows.

    Otherwise a cell more than names may come from a decimal comma between commas.
    """
    first = frame.iloc[:, 0]
    if first.dtype == "int64":
        return first.tolist() == list(range(1, len(first) + 1))
    return first.dtype != "float64" and first.is_unique


def _names(given: list[str]) -> list[str]:
    """Return unique names in NFC on one line each."""
    clean_names = [" ".join(unicodedata.normalize("NFC", name).split()) for name in given]
    names = [name or f"column {place}" for place, name in enumerate(clean_names, start=1)]
    taken, counts = set(names), Counter[str]()
    for place, name in enumerate(names):
        if name in names[:place]:
            while names[place] in taken:
                counts[name] += 1
                names[place] = f"{name}.{counts[name]}"
            taken.add(names[place])
    return names


def _examples(frame: "DataFrame", layout: Layout) -> tuple["DataFrame", list[str]]:
    """Leave out what is no example: a repeated header, lines below the table."""
    import numpy as np
    import pandas as pd

    notes = []
    texts = not any(map(pd.api.types.is_numeric_dtype, frame.dtypes))
    if layout.names and texts and len(layout.names) == frame.shape[1]:
        repeated = np.all(frame.to_numpy() == np.array(layout.names, object), axis=1)
        if repeated.any():
            notes.append(f"repeated names left out ({repeated.sum()} lines)")
            frame = frame.loc[~repeated]
    last, below = len(frame), []
    while last > 1 and frame.shape[1] > 2:
        cells = frame.iloc[last - 1].dropna().tolist()
        if len(cells) > 1 or not all(isinstance(cell, str) for cell in cells):
            break
        if cells and is_number(cells[0], layout.decimal or "."):
            break
        last, below = last - 1, below + cells
    if below:
        notes.append(
            f"{len(below)} line{'s' * (len(below) > 1)} below the table left out ({below[0][:40]})"
        )
    frame = frame.iloc[:last]
    while len(frame) > 1 and (name := _total(frame, layout.decimal or ".")):
        notes.append(f"the last row left out ({name})")
        frame = frame.iloc[:-1]
    return frame, notes


def _total(frame: "DataFrame", decimal: str) -> str:
    """Return what names the last row if this has totals for certain, else nothing.

    Its name stands among numbers, or a column is empty there and nowhere else.
    """
    last, others = frame.iloc[-1], frame.iloc[:-1]
    place = int(last.notna().to_numpy().argmax())
    name = last.iloc[place]
    if not isinstance(name, str) or not is_total(name.strip()):
        return ""
    column = others.iloc[:, place]
    # Several such rows may follow one another.
    others = others[[not is_total(str(cell).strip()) for cell in column]]
    if others.empty or (column == name).any():
        return ""
    numbers = all(is_number(cell.strip(), decimal) for cell in others.iloc[:, place].dropna())
    empty = others.loc[:, last.isna()].notna().all().any()
    return name.strip() if numbers or empty else ""


def _without_empty_rows(frame: "DataFrame") -> "DataFrame":
    import numpy as np

    empty = np.ones(len(frame), bool)
    for _, column in frame.items():
        empty &= column.isna().to_numpy()
        if not empty.any():
            return frame
    return frame.loc[~empty]


def _with_whole_numbers(frame: "DataFrame") -> "DataFrame":
    """Make integers of 1.0, 2.0, ..., which programs write where a cell was missing once."""
    frame = frame.reset_index(drop=True)
    for name, column in frame.items():
        if column.dtype == "float64" and all(
            # A look at the first ones spares fractions the time.
            (some % 1 == 0).all() and some.abs().max() < LARGEST
            for some in (column.head(100), column)
        ):
            frame[name] = column.astype("int64")
    return frame


def _typed(
    path: Path,
    frame: "DataFrame",
    decimal: str | None,
    notes: list[str],
    line_of: Callable[[int], int],
    kept: Collection[str],
) -> "DataFrame":
    """Give every column one of the four types; `line_of` gives the line of a row.

    The `kept` ones stay text.
    """
    import pandas as pd

    frame = frame.copy(deep=False)
    texts, units = {}, {}
    for name, column in frame.items():
        kind = column.dtype
        if any(name == each or fnmatchcase(str(name), each) for each in kept):
            frame[name] = as_text(texts_of(column))
            continue
        if kind in ("float64", "int64", "bool"):
            continue
        if pd.api.types.is_bool_dtype(kind) or not pd.api.types.is_numeric_dtype(kind):
            try:
                frame[name], unit = clean(column, decimal)
            except ValueError as error:
                raise FileRefused(f"{path}, column {name}: {error}") from None
            if unit:
                notes.append(f"{name} in {unit}")
                units[name] = unit
            elif pd.api.types.is_string_dtype(frame[name]):
                odd = odd_cells(frame[name], decimal or ".")
                if len(odd):
                    more = f" and {len(odd) - 1} more" if len(odd) > 1 else ""
                    line = line_of(odd.index[0])
                    texts[name] = f"{odd.iloc[0][:40]!r} in line {line}{more}"
        elif pd.api.types.is_integer_dtype(kind) and not column.isna().any():
            frame[name] = column.astype("int64" if kind != "uint64" else "str")
        else:
            frame[name] = column.astype("float64")
    frame.attrs |= {"units": units, "odd": texts, "decimal": decimal}
    frame.attrs["read_as"] = ", ".join(note for note in notes if note)
    return frame
