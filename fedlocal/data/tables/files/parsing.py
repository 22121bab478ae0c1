"""Parse a text table of known layout with pandas, without losing a cell or digit."""

import warnings
from collections.abc import Collection
from typing import Any

import numpy as np

from fedlocal.data.tables.files.cells import MAX_EXACT_INTEGER, MISSING_WORDS
from fedlocal.data.tables.files.column_types import iterate_float_blocks
from fedlocal.data.tables.files.layout import TextLayout
from fedlocal.data.tables.files.malformed_rows import (
    check_quotes,
    check_row_widths,
    open_table_body,
)
from fedlocal.data.tables.files.packing import Source
from fedlocal.utils.reading import FileRefused

# Among numbers, `None` may mean zero.
_EMPTY_CELLS = ("", *(word for word in MISSING_WORDS if word != "None"))
# A decimal sign that no number has. Spreadsheets write semicolons where it is a comma, and there
# 1.234 may be a whole number.
_NO_DECIMAL_SIGN = "\x1f"
# A table with more columns is wide: the overhead per column dominates its parsing time.
WIDE_TABLE_COLUMNS = 1000
# Size in bytes up to which pandas parses a wide table in one chunk.
MAX_UNCHUNKED_BYTES = 1 << 28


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
    large = (
        places[_compute_max_abs(values) >= MAX_EXACT_INTEGER]
        for places, values in iterate_float_blocks(frame)
    )
    if rounded := [
        place for places in large for place in places if _may_have_lost_integer_digits(frame[place])
    ]:
        frame = _read_csv(source, layout, [*texts, *rounded], low_memory=False, **options)
    for place in verbatim_positions if is_wide else ():
        frame[place] = frame[place].str[1:].mask(frame[place] == "'")
    cells = (column for _, column in frame.select_dtypes(exclude=["number", "bool"]).items())
    has_quotes = source.content.find(b'"', layout.body_offset) >= 0
    if has_quotes and any(each.astype(str).str.contains("\n", regex=False).any() for each in cells):
        check_quotes(source, layout)
    return frame


def _compute_max_abs(values: Any) -> Any:
    """Return the largest absolute value of each column, ignoring NaN."""
    return np.fmax(np.fmax.reduce(values), -np.fmin.reduce(values))


def _may_have_lost_integer_digits(column: Any) -> bool:
    """Return whether a float column may hold integers that lost digits when they were parsed.

    pandas turns integers into float64 if cells are missing or the file is parsed in chunks. This
    rounds values beyond 2**53, such as long identifiers.
    """
    long = column.abs().between(MAX_EXACT_INTEGER, float("inf"), "left").any()
    return long and (column.hasnans or (column % 1 == 0).all())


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
                open_table_body(source, layout),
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
            check_quotes(source, layout)
        check_row_widths(source, layout, layout.typical_width)
        raise FileRefused(f"{source.path}: {reason}; is a quote missing?") from None
    # A copy holds all columns of a type in one array, so that no later step takes them one by one.
    return frame.copy() if layout.width > WIDE_TABLE_COLUMNS else frame
