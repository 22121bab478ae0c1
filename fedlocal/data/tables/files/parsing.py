"""Parse a text table of known layout without losing a cell, and drop rows that are no examples."""

import csv
import io
import warnings
from collections.abc import Collection, Iterator
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

from fedlocal.data.tables.files.cells import (
    BLANKS,
    MAX_EXACT_INTEGER,
    MISSING_WORDS,
    clean_text,
    is_number,
    is_summary_row_label,
    iterate_float_blocks,
)
from fedlocal.data.tables.files.layout import (
    ReadOptions,
    Row,
    TextLayout,
    format_count_note,
    parse_delimited_rows,
)
from fedlocal.data.tables.files.packing import Source
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.machine.systems import quote_argument

# Among numbers, `None` may mean zero.
_EMPTY_CELLS = ("", *(word for word in MISSING_WORDS if word != "None"))
# A decimal sign that no number has. Spreadsheets write semicolons where it is a comma, and there
# 1.234 may be a whole number.
_NO_DECIMAL_SIGN = "\x1f"
# A table with more columns is wide: the overhead per column dominates its parsing time.
WIDE_TABLE_COLUMNS = 1000
# Size in bytes up to which pandas parses a wide table in one chunk.
MAX_UNCHUNKED_BYTES = 1 << 28

_SHORT_ROW_ADVICE = "write a separator for each missing value"
_TRUNCATION_ADVICE = "if the file is cut off here, copy it again, else "


def parse_table_body(
    source: Source, layout: TextLayout, verbatim_positions: Collection[int]
) -> Any:
    """Parse the data rows of a delimited text file into a pandas data frame.

    Columns are labeled by position. The frame has one spare column beyond `layout.width`, so that
    rows with too many cells can be detected. The cells of the columns at `verbatim_positions` stay
    as they are written, even `NA`.
    """
    import pandas as pd

    is_wide = layout.width > WIDE_TABLE_COLUMNS
    in_chunks = layout.width <= WIDE_TABLE_COLUMNS or len(source.content) > MAX_UNCHUNKED_BYTES
    # Skipping spaces takes a third more time.
    options: dict[str, Any] = {
        "skipinitialspace": source.content.find(b" ", layout.body_offset) >= 0,
        "na_values": _EMPTY_CELLS,
        "keep_default_na": False,
    }
    if is_wide:
        # A prefix on each cell keeps pandas from treating words such as NA as missing.
        options["converters"] = dict.fromkeys(verbatim_positions, "'{}".format)
    elif verbatim_positions:
        na_values = dict.fromkeys(range(layout.width + 1), _EMPTY_CELLS)
        options["na_values"] = na_values | dict.fromkeys(verbatim_positions, ("",))
    texts = [
        k
        for k in (*layout.text_positions, *verbatim_positions)
        if in_chunks and not (is_wide and k in verbatim_positions)
    ]
    try:
        frame = _read_csv(source, layout, texts, low_memory=in_chunks, **options)
    except pd.errors.DtypeWarning:
        # The type of a column differs between the parts of the file.
        frame = _read_csv(source, layout, texts, low_memory=False, **options)
    if rounded := _find_rounded_integer_columns(frame):
        frame = _read_csv(source, layout, [*texts, *rounded], low_memory=False, **options)
    for place in verbatim_positions if is_wide else ():
        frame[place] = frame[place].str[1:].mask(frame[place] == "'")
    cells = (column for _, column in frame.select_dtypes(exclude=["number", "bool"]).items())
    has_quotes = source.content.find(b'"', layout.body_offset) >= 0
    if has_quotes and any(each.astype(str).str.contains("\n", regex=False).any() for each in cells):
        _check_quotes(source, layout)
    return frame


def _find_rounded_integer_columns(frame: Any) -> list[int]:
    """Return the positions of the float columns that may hold integers that have lost digits.

    pandas turns integers into float64 if cells are missing or the file is parsed in chunks. This
    rounds values beyond 2**53, such as long identifiers.
    """
    rounded = []
    for places, values in iterate_float_blocks(frame):
        max_abs = np.fmax(np.fmax.reduce(values), -np.fmin.reduce(values))
        for place in places[max_abs >= MAX_EXACT_INTEGER]:
            column = frame[place]
            is_long = column.abs().between(MAX_EXACT_INTEGER, float("inf"), "left").any()
            if is_long and (column.hasnans or (column % 1 == 0).all()):
                rounded.append(place)
    return rounded


def _read_csv(source: Source, layout: TextLayout, texts: Collection[int], **options: Any) -> Any:
    """Run `pandas.read_csv` on a table file's data rows, labeling the columns by position.

    The columns at the positions `texts` are read as strings, and `options` are passed on to pandas.
    A malformed row raises FileRefused.
    """
    import pandas as pd

    try:
        with warnings.catch_warnings():
            # Only warnings say that cells are lost, or of mixed types.
            warnings.simplefilter("error", pd.errors.ParserWarning)
            warnings.simplefilter("error", pd.errors.DtypeWarning)
            frame = pd.read_csv(
                _open_table_body(source, layout),
                sep=r"\s+" if layout.separator == " " else layout.separator,
                decimal=layout.decimal or (_NO_DECIMAL_SIGN if layout.separator == ";" else "."),
                header=None,
                names=range(layout.width + 1),
                index_col=False,
                dtype=dict.fromkeys(texts, str) or None,
                **options,
            )
    except (pd.errors.ParserError, pd.errors.ParserWarning) as error:
        reason = " ".join(str(error).split())
        if "inside string" in reason:
            _check_quotes(source, layout)
        check_row_widths(source, layout, layout.typical_width)
        raise FileRefused(f"{source.path}: {reason}; is a quote missing?") from None
    # A copy holds all columns of a type in one array, so that no later step takes them one by one.
    return frame.copy() if layout.width > WIDE_TABLE_COLUMNS else frame


def _open_table_body(source: Source, layout: TextLayout) -> BinaryIO:
    """Return a stream of a table's text that starts at the first data row, below any header."""
    file = io.BytesIO(source.content)
    file.seek(layout.body_offset)
    return file


def _parse_body_rows(source: Source, layout: TextLayout, strict: bool = False) -> Iterator[Row]:
    lines = map(bytes.decode, _open_table_body(source, layout))
    return parse_delimited_rows(lines, layout.separator, strict)


def find_line_numbers(source: Source, layout: TextLayout, rows: Collection[int]) -> list[int]:
    """Return the line number at which each of the given data rows starts in the original file.

    `rows` holds 0-based indices among the non-blank rows below the header.
    """
    starts = (row.line for row in _parse_body_rows(source, layout) if row.cells)
    first_lines = [*islice(starts, max(rows, default=-1) + 1)]
    return [source.to_original_line(layout.skipped_lines + first_lines[row]) for row in rows]


def passes_fast_row_width_check(source: Source, layout: TextLayout, num_columns: int) -> bool:
    """Return True if a fast count of separators proves that all rows have equally many cells.

    The expected number is `num_columns`, or the layout's typical width if that is larger. False is
    inconclusive: it is also returned for whitespace-separated files.
    """
    if layout.separator == " ":
        return False
    expected = max(num_columns, layout.typical_width) - 1
    pending = 0
    quoted = False
    last_byte = ord("\n")
    for block in iter(partial(_open_table_body(source, layout).read, 1 << 20), b""):
        byte_values = np.frombuffer(block, np.uint8)
        outside = True
        if quoted or b'"' in block:
            inside = np.logical_xor.accumulate(byte_values == ord('"')) ^ quoted
            outside = ~inside
            quoted = bool(inside[-1])
        separators = np.flatnonzero((byte_values == ord(layout.separator)) & outside)
        before = np.searchsorted(separators, np.flatnonzero((byte_values == ord("\n")) & outside))
        if (np.diff(before, prepend=-pending) != expected).any():
            return False
        pending = len(separators) - before[-1] if len(before) else pending + len(separators)
        last_byte = block[-1]
    return pending == (0 if last_byte == ord("\n") else expected)


def check_row_widths(source: Source, layout: TextLayout, width: int) -> None:
    """Raise FileRefused for a row with more than `width` cells, or with fewer than other rows.

    A short row cannot be padded, since any of its cells may be the missing one. A single text cell
    below the table is accepted as a footnote.
    """

    def make_error(row: Row, expected: int, advice: str) -> FileRefused:
        count = f"{len(row.cells)} cell{'s' * (len(row.cells) > 1)}, and {expected} in other lines"
        return source.make_line_error(layout.skipped_lines + row.line, f"{count}; {advice}")

    typical_width = max(width, layout.typical_width)
    short_row = None
    rows = _parse_body_rows(source, layout)
    for row in rows:
        if any(row.cells[width:]) or len(row.cells) > layout.width + 1:
            raise make_error(row, width, "quote cells that hold the separator")
        if not short_row and len(row.cells) < typical_width and "".join(row.cells).strip():
            short_row = row
        if short_row and row.num_filled > 1:
            is_last = short_row is row and next(rows, None) is None
            raise make_error(
                short_row, typical_width, _TRUNCATION_ADVICE * is_last + _SHORT_ROW_ADVICE
            )
    if short_row and (typical_width == 2 or is_number(short_row.cells[0], layout.decimal or ".")):
        raise make_error(short_row, typical_width, _TRUNCATION_ADVICE + _SHORT_ROW_ADVICE)


def check_not_truncated(source: Source, layout: TextLayout, last_column: Any) -> None:
    """Raise FileRefused if a table file seems to be cut off in the middle of its last cell.

    A file counts as cut off if it lacks a final line break, and its last cell occurs nowhere else
    in `last_column` but is a prefix of another cell. Such a fragment could become a spurious class.
    """
    last = last_column.iloc[-1]
    others = last_column.iloc[:-1]
    if b"\n" in source.content[-2:] or not isinstance(last, str) or (others == last).any():
        return
    completions = others[others.str.startswith(last, na=False)]
    if len(completions):
        line = find_line_numbers(source, layout, [len(others)])[0]
        cause = f"ends in {last!r}, and others in {completions.iloc[0]!r}"
        raise FileRefused(f"{source.path}, line {line}: {cause}; {_TRUNCATION_ADVICE}end the line")


def _check_quotes(source: Source, layout: TextLayout) -> None:
    """Raise FileRefused if a table has an unmatched quote, which would merge lines into a cell."""
    last = 0
    try:
        for row in _parse_body_rows(source, layout, strict=True):
            last = row.last_line
    except csv.Error:
        cause = 'a quote is missing; within a quoted cell, write each quote as ""'
        raise source.make_line_error(layout.skipped_lines + last + 1, cause) from None


def drop_empty_rows(frame: Any) -> Any:
    """Return the frame without the rows in which every cell is missing."""
    empty = np.ones(len(frame), bool)
    # The first columns rule out most rows cheaply.
    for _, column in frame.iloc[:, :20].items():
        empty &= column.isna().to_numpy()
        if not empty.any():
            return frame
    empty[empty] = frame[empty].isna().all(axis=1).to_numpy()
    return frame[~empty] if empty.any() else frame


def drop_non_data_rows(
    path: Path, frame: Any, names: dict[int, str], options: ReadOptions
) -> tuple[Any, ReadOptions, list[str]]:
    """Drop repeated headers, empty rows, and trailing footnotes and rows of totals.

    Args:
        path: The file, for messages.
        frame: The parsed rows, with columns labeled by position.
        names: The header's column names by position.
        options: "decimal" is the decimal separator. "below" and "totals" are the numbers of
            footnote rows and of summary rows to drop; each is detected if it is absent.
            "kept" has the positions of the columns of `dataset.keep`.

    Returns:
        The remaining rows, a dict with the counts "below" and "totals" that were used, and log
        notes on the dropped rows.
    """
    # Concatenated files repeat the header.
    may_repeat = names and all(kind.kind == "O" for kind in frame.dtypes[[*names]])
    headers = frame.index if may_repeat else []
    for place, name in names.items():
        if len(headers):
            texts = frame.loc[headers, place].astype(str).str.strip(BLANKS)
            headers = headers[texts == name.strip(BLANKS)]
    body = frame.drop(index=headers) if len(headers) else frame
    rows = drop_empty_rows(body)
    decimal = options["decimal"] or "."
    trailing = {"below": list[str](), "totals": list[str]()}
    repeated = len(frame) - len(body)
    empty = len(body) - len(rows)
    guesses = (
        lambda rows: _is_last_row_footnote(rows, decimal),
        lambda rows: _is_last_row_totals(rows, decimal, path, options["kept"]),
    )
    for (kind, labels), guess in zip(trailing.items(), guesses, strict=True):
        while len(rows) > 1 and len(labels) != options.get(kind):
            if kind not in options and not guess(rows):
                break
            cells = [*map(clean_text, rows.iloc[-1].dropna())]
            labels.append(next(filter(is_summary_row_label, cells), cells[0])[:40])
            rows = rows.iloc[:-1]
    below, totals = trailing.values()
    notes = [
        f"repeated names left out ({repeated} lines)" * (repeated > 0),
        format_count_note(empty, "row", "without values left out"),
        format_count_note(len(below), "line", f"below the table left out ({''.join(below[:1])})"),
        *(f"the last row left out ({name})" for name in totals),
    ]
    return rows, {"below": len(below), "totals": len(totals)}, notes


def _is_last_row_footnote(frame: Any, decimal: str) -> bool:
    """Return whether the last row is a footnote: one text cell in a table of 3 or more columns."""
    cells = frame.iloc[-1].dropna().tolist()
    single = frame.shape[1] > 2 and len(cells) == 1
    return single and isinstance(cells[0], str) and not is_number(cells[0], decimal)


def _is_last_row_totals(frame: Any, decimal: str, path: Path, kept: Collection[int]) -> bool:
    """Return whether a table's last row is a summary row rather than an example.

    Such a row has a word such as "Total" that no other row has. That word is in an otherwise
    numeric column, or the row lacks a value that all others have, or it has their sum or mean.

    In the columns at the positions `kept`, such words are values.

    Raises:
        FileRefused: The row has such a word, and none of the other signs.
    """
    last = frame.iloc[-1]
    labels = (place for place, cell in last.items() if isinstance(cell, str))
    place = next((place for place in labels if is_summary_row_label(last[place].strip())), None)
    others = frame.iloc[:-1]
    if place is None or place in kept or (others[place] == last[place]).any():
        return False
    # Several such rows may follow one another.
    others = others[[not is_summary_row_label(str(cell).strip()) for cell in others[place]]]
    if len(others) < 2:
        return False
    numbers = others.select_dtypes("number")
    statistics = np.array([numbers.sum(), numbers.mean()], float)
    matches = np.isclose(last[numbers.columns].astype(float), statistics, 1e-3).any(axis=0)
    if (
        all(is_number(cell.strip(), decimal) for cell in others[place].dropna())
        or others.loc[:, last.isna()].notna().all().any()
        or 0 < matches.size <= 2 * matches.sum()
    ):
        return True
    raise FileRefused(
        f"{path}: the last row has {last[place]!r}, and may be a summary; delete it, or if it is an"
        f" example, set {quote_argument(f'dataset.keep=[{place + 1}]')}, the number of that column"
    )
