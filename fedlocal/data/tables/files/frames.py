"""Read a table file into a data frame with all of its example rows."""

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.data.tables.files.cells import (
    cast_integral_floats,
    convert_to_inferred_dtypes,
    describe_almost_numeric_columns,
    has_numeric_collisions,
    parse_if_numeric,
    replace_na_words_with_missing,
    to_clean_text_column,
)
from fedlocal.data.tables.files.layout import (
    ReadOptions,
    TextLayout,
    detect_table_layout,
    format_count_note,
)
from fedlocal.data.tables.files.packing import (
    PARQUET_MAGIC,
    Source,
    check_size_and_read_magic,
    read_parquet,
    read_table_source,
)
from fedlocal.data.tables.files.parsing import (
    check_not_truncated,
    check_row_widths,
    drop_empty_rows,
    drop_non_data_rows,
    find_line_numbers,
    parse_table_body,
    passes_fast_row_width_check,
)
from fedlocal.utils.files.reading import wrap_memory_errors


class Sheet(NamedTuple):
    """The parsed table of one file, with a record of how it was read.

    Attributes:
        path: The file.
        frame: Columns of float64, int64, bool or text, with unique names; `column 1`, `column 2`,
            ... where the file has none. Missing values are NaN; dates are text.
        notes: One line on how the file differs from an ordinary CSV file.
        units: Unit of each column of numbers whose cells, or a line below the names, state one.
        non_numeric: For each almost numeric text column, a message that names its first
            non-numeric cell, the line and the remedy.
        layout: JSON-compatible options with which the file was read: `decimal` (the only one for
            Parquet), `encoding`, `separator`, `above` (number of lines above the table), `header`
            and `units` (whether these rows exist), `totals` and `below` (numbers of trailing
            summary and footnote rows), and `sheet` (the Excel worksheet). If several files form one
            client, `owner` is the client's name.
        find_line: Maps a row of the frame to its first line in the file, or its worksheet row.
            A call may reread the file.
        row_positions: Position of each row below the header, counting empty rows; or None.
    """

    path: Path
    frame: Any
    notes: str
    units: Mapping[str, str]
    non_numeric: Mapping[str, str]
    layout: Mapping[str, Any]
    find_line: Callable[[int], int]
    row_positions: Any = None


def read_table_file(
    path: Path,
    header: bool | None = None,
    encoding: str | None = None,
    decimal: str | None = None,
    texts: Collection[str] = (),
    target: str | int | None = None,
    client: str | int | None = None,
    keep: Collection[str | int] = (),
    layout: Mapping[str, Any] | None = None,
    names: Collection[str] = (),
    verbatim: bool = False,
) -> Sheet:
    """Read a table of text (.csv, .tsv, .txt, .data, .arff; gzipped or not), .xlsx or .parquet.

    Args:
        path: The file. Its format is detected from its content, not its name.
        header: Whether the first line names the columns. By default inferred from its cells.
        encoding: The codec of a text, as for `decode_text`.
        decimal: The decimal sign, "." or ",". By default inferred from the numbers.
        texts: Names or patterns of columns that stay text, whatever their cells mean. Here and
            below, a name without an exact match is matched ignoring case.
        target: The class column, by name or number. Words such as None and NA in it count as
            missing values, with a warning.
        client: The column that names each row's client, by name or number. None and NA count as
            missing here too, and 01234 and 1234 are different clients.
        keep: The target or client columns in which None, NA and the like are real names.
        layout: `Sheet.layout` of an earlier read of this file, which replaces guessing. `header`,
            `encoding` and `decimal` take precedence.
        names: Expected names of columns, in lower case. Any of them marks a line as the header.
        verbatim: Whether the table holds running text, whose cells all stay as they are written.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ModuleNotFoundError: An .xlsx or .parquet file needs a package that is not installed.
        ValueError: No table, a damaged one, one that does not fit into memory, or an ambiguity that
            one of the arguments must resolve.
    """
    overrides = {"header": header, "encoding": encoding, "decimal": decimal}
    options = {
        **(layout or {}),
        **{key: value for key, value in overrides.items() if value is not None},
    }
    if options.get("decimal") not in (None, ".", ","):
        raise ValueError(f"decimal is '.' or ',', got {options['decimal']!r}")
    path = Path(path)
    options |= dict(texts=texts, target=target, client=client, keep=keep)
    options |= dict(names=names, verbatim=verbatim)
    with wrap_memory_errors(path):
        if check_size_and_read_magic(path) != PARQUET_MAGIC:
            source = read_table_source(path, options.get("sheet"), options.get("encoding"))
            return _parse_delimited_table(source, {**options, **source.fixed_options})
        frame = read_parquet(path)
        frame.columns = columns = _make_unique_names(map(str, frame.columns))
        clients = [columns[place] for place in _find_column_positions(columns, client)]
        text_columns = {
            name for name in clients if has_numeric_collisions(to_clean_text_column(frame[name]))
        }
        line = range(1, len(frame) + 1).__getitem__
        sheet = Sheet(path, frame, "", {}, {}, {"decimal": "."}, line)
        if verbatim:
            return sheet
        sheet = _convert_table_dtypes(sheet, options, text_columns, partial(map, line))
        return sheet._replace(frame=cast_integral_floats(sheet.frame))


def _parse_delimited_table(source: Source, options: ReadOptions) -> Sheet:
    """Detect the layout of a text table, parse it, drop non-data rows, and infer column types."""
    layout = detect_table_layout(source, options)
    frame, text_positions = _parse_rows(source, layout, options)
    frame, header_names, column_note = _match_columns_to_header(source, layout, frame)
    names = _make_unique_names(header_names.get(place, "") for place in frame.columns)
    kept = frame.columns[[*_find_column_positions(names, *options["keep"], patterns=True)]]
    frame, trailing_counts, row_notes = drop_non_data_rows(
        source.path,
        frame,
        header_names if layout.names else {},
        {**options, **layout.options, "kept": kept},
    )
    positions = frame.columns.tolist()
    frame.columns = names
    name_of = dict(zip(positions, names, strict=True))
    units = {name_of[k]: unit for k, unit in enumerate(layout.units) if unit and k in name_of}
    read_options = {**source.fixed_options, **layout.options, **trailing_counts}
    sheet = Sheet(source.path, frame, "", units, {}, read_options, int)
    if not options["verbatim"]:
        text_columns = {name_of[k] for k in text_positions}
        find_lines = partial(find_line_numbers, source, layout)
        sheet = _convert_table_dtypes(sheet, options, text_columns, find_lines)
    # Signs for missing numbers, such as a dash, are known only now.
    frame = drop_empty_rows(sheet.frame)
    missing_note = format_count_note(
        len(sheet.frame) - len(frame), "row", "of missing values left out"
    )
    notes = [source.note, *layout.notes, column_note, *row_notes, missing_note, sheet.notes]
    line = partial(_find_row_line_number, source.path, source.fixed_options, layout, frame.index)
    return sheet._replace(
        frame=cast_integral_floats(frame.reset_index(drop=True)),
        notes=", ".join(filter(None, notes)),
        find_line=line,
        row_positions=frame.index,
    )


def _parse_rows(source: Source, layout: TextLayout, options: ReadOptions) -> tuple[Any, list[int]]:
    """Parse a delimited file's rows into a data frame, keeping class and client names intact.

    `options` identifies the class and client columns. Words such as NA in these columns become
    missing values with a warning, unless `options["keep"]` lists the column.

    Returns:
        The frame, and the positions of the class or client columns that must stay text, because
        distinct names such as 01234 and 1234 would become the same number.
    """
    if options["verbatim"]:
        return parse_table_body(source, layout, range(layout.width)), []
    names = _make_unique_names(
        [""] * layout.has_index_column + (layout.names or [""] * layout.width)
    )
    find = partial(_find_column_positions, names)
    # A target of numbers is left to pandas.
    name_positions = find(options["client"]) | (find(options["target"]) & {*layout.text_positions})
    frame = parse_table_body(source, layout, name_positions)
    text_positions = []
    for position in sorted(name_positions):
        cells = replace_na_words_with_missing(
            source.path, names[position], frame[position], position in find(*options["keep"])
        )
        if has_numeric_collisions(cells):
            text_positions.append(position)
        stays_text = position in {*text_positions, *find(*options["texts"])}
        frame[position] = cells if stays_text else parse_if_numeric(cells)
    return frame, text_positions


def _convert_table_dtypes(
    sheet: Sheet, options: ReadOptions, text_columns: set[str], find_lines: Any
) -> Sheet:
    """Return a table with each column converted to numbers, Booleans or text.

    The result also records units that were stripped from numbers, such as "%", and the cells that
    keep a mostly numeric column from being converted.

    `text_columns` and those of `options["texts"]` stay text. `find_lines` maps row indices to line
    numbers in the file.
    """
    names = sheet.frame.columns.tolist()
    decimal = sheet.layout["decimal"]
    forced_text = text_columns | {
        names[place] for place in _find_column_positions(names, *options["texts"], patterns=True)
    }
    frame, units = convert_to_inferred_dtypes(sheet.path, sheet.frame, decimal, forced_text)
    text_frame = frame.select_dtypes(exclude=["number", "bool"])
    notes = ", ".join(f"{name} in {unit}" for name, unit in units.items())
    units = {name: unit for name, unit in sheet.units.items() if name not in text_frame} | units
    non_numeric = describe_almost_numeric_columns(
        text_frame.drop(columns=[*forced_text]), decimal or ".", find_lines
    )
    return sheet._replace(frame=frame, notes=notes, units=units, non_numeric=non_numeric)


def _find_row_line_number(
    path: Path, fixed_options: ReadOptions, layout: TextLayout, row_positions: Any, row: int
) -> int:
    """Reopen a table file to find the line number of a data frame row, for an error message.

    `row_positions` has each row's position in the file's body before rows were dropped.
    """
    source = read_table_source(path, fixed_options.get("sheet"), fixed_options.get("encoding"))
    return find_line_numbers(source, layout, [row_positions[row]])[0]


def _match_columns_to_header(
    source: Source, layout: TextLayout, frame: Any
) -> tuple[Any, dict[int, str], str]:
    """Match a parsed frame's columns to the header, and drop those that are unnamed and empty.

    Returns:
        The remaining frame, whose columns are still labeled by position; the column names by
        position; and a log note on the dropped columns, or "".

    Raises:
        ValueError: A row has too few or too many cells, or the file is truncated.
    """
    width = next((position + 1 for position in frame.columns[::-1] if frame[position].count()), 1)
    names = layout.names or [f"column {k + 1}" for k in range(min(width, layout.typical_width))]
    has_extra_column = layout.names and width == len(names) + 1 and names[-1]
    if has_extra_column and not frame[width - 1].hasnans and _is_index_column(frame[0]):
        # R writes no name for the index column.
        names = ["", *names]
    elif width > len(names):
        check_row_widths(source, layout, len(names))
    name_by_position = {position: name for position, name in enumerate(names) if name}
    width = max(width, max(name_by_position, default=0) + 1)
    if frame[width - 1].hasnans and not passes_fast_row_width_check(source, layout, width):
        check_row_widths(source, layout, width)
    check_not_truncated(source, layout, frame[width - 1])
    empty_columns = [
        position
        for position in range(width)
        if position not in name_by_position and not frame[position].count()
    ]
    note = format_count_note(len(empty_columns), "empty column", "left out")
    return frame.drop(columns=[*empty_columns, *frame.columns[width:]]), name_by_position, note


def _is_index_column(first_column: Any) -> bool:
    """Return whether a table's first column looks like a row index: 1, 2, ..., or unique names.

    Otherwise an extra cell in each row is an error, such as a decimal comma among commas.
    """
    if first_column.dtype == "int64":
        return first_column.tolist() == list(range(1, len(first_column) + 1))
    return first_column.dtype != "float64" and first_column.is_unique


def _make_unique_names(raw_names: Iterable[str]) -> list[str]:
    """Return unique column names, with whitespace and Unicode form normalized.

    An empty name becomes "column N", and repeats of a name "x" become "x.1", "x.2" and so on.
    """
    normalized = (" ".join(unicodedata.normalize("NFC", name).split()) for name in raw_names)
    names = [name or f"column {position}" for position, name in enumerate(normalized, start=1)]
    taken = set(names)
    seen = set[str]()
    counts = Counter[str]()
    for position, name in enumerate(names):
        while name in seen and names[position] in taken:
            counts[name] += 1
            names[position] = f"{name}.{counts[name]}"
        seen.add(name)
        taken.add(names[position])
    return names


def _find_column_positions(
    names: list[str], *wanted: str | int | None, patterns: bool = False
) -> set[int]:
    """Return the 0-based positions of the `wanted` columns; unknown columns are skipped.

    They are names, 1-based numbers or, with `patterns`, glob patterns. A name without an exact
    match is matched ignoring case.
    """
    exact = {name: position for position, name in enumerate(names)}
    folded: dict[str, list[int]] = {}
    for name, position in exact.items() if any(wanted) else ():
        folded.setdefault(name.casefold(), []).append(position)

    def find(each: str | int) -> list[int]:
        if not isinstance(each, str):
            return [each - 1] * (1 <= each <= len(names))
        matches = [exact[each]] if each in exact else []
        case_matches = folded.get(each.casefold(), [])
        if patterns and re.search(r"[*?[]", each):
            matches += [position for name, position in exact.items() if fnmatchcase(name, each)]
            pattern_matches = [
                position
                for name, positions in folded.items()
                if fnmatchcase(name, each.casefold())
                for position in positions
            ]
            return matches or case_matches or pattern_matches
        return matches or case_matches * (len(case_matches) == 1)

    return {position for each in wanted if each is not None for position in find(each)}
