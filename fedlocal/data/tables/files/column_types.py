"""Infer each column's type, and find the cells that keep a column from being numeric."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from fedlocal.data.tables.files.cells import (
    MAX_EXACT_INTEGER,
    MISSING_WORDS,
    list_words,
    parse_text_column,
    to_clean_text_column,
)
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.machine.systems import quote_argument
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

Units = dict[str, str]
# Cells that stand for numbers, and what to write in their place.
_NUMBER_LIKE_ADVICE = {
    r"[<>\u2264\u2265]=? ?[\d.,]+": "write a number, such as half of a lower limit",
    r"\d+ ?/ ?\d+": "write two columns for two numbers",
    r"\([\d.,]+\)|[\d.,]+-": "if it is negative, write the minus in front",
}


def convert_to_inferred_dtypes(
    path: Path, frame: Any, decimal_sign: str | None, text_columns: set[str]
) -> tuple[Any, Units]:
    """Convert each column to float64, int64, bool or text, whichever fits its cells.

    Args:
        path: The file, for error messages.
        frame: The parsed table.
        decimal_sign: The file's decimal separator, or None if it is unknown.
        text_columns: Columns that stay text.

    Returns:
        The converted frame, and the unit of each column whose cells state one.
    """
    import numpy as np
    import pandas as pd

    final_dtypes = {*map(np.dtype, ("float64", "int64", "bool"))}
    converted = {}
    units = {}
    for name, dtype in frame.dtypes.to_dict().items():
        if name in text_columns:
            converted[name] = to_clean_text_column(frame[name])
        elif dtype in final_dtypes:
            continue
        elif dtype.kind == "b" or not pd.api.types.is_numeric_dtype(dtype):
            try:
                converted[name], units[name] = parse_text_column(frame[name], decimal_sign)
            except ValueError as error:
                raise FileRefused(f"{path}, column {name}: {error}") from None
        elif dtype.kind in "iu" and not frame[name].hasnans:
            converted[name] = frame[name].astype("int64" if dtype != "uint64" else "str")
        else:
            converted[name] = frame[name].astype("float64")
    frame = _replace_columns(frame, [pd.DataFrame(converted, copy=False)] if converted else [])
    return frame, {name: unit for name, unit in units.items() if unit}


def iterate_float_blocks(frame: Any) -> Iterator[tuple[Any, Any]]:
    """Iterate over a data frame's float64 columns, in groups of about a million cells.

    Each item has the names of k columns, and their values as an array [rows, k].
    """
    floats = frame.select_dtypes("float64")
    step = 1 + (1 << 20) // (len(frame) + 1)
    for start in range(0, floats.shape[1] if len(frame) else 0, step):
        block = floats.iloc[:, start : start + step]
        yield block.columns, block.to_numpy()


def cast_integral_floats(frame: Any) -> Any:
    """Convert float columns that hold only whole numbers to int64.

    Programs write integers as 1.0, 2.0, ... once a column has had a missing cell.
    """
    import pandas as pd

    def is_integral(values: Any) -> Any:
        return ((values.round() == values) & (abs(values) < MAX_EXACT_INTEGER)).all(axis=0)

    integer_blocks = []
    for names, values in iterate_float_blocks(frame):
        # Check the first rows first, to skip fractional columns quickly.
        if is_integral(values[:100]).any() and (mask := is_integral(values)).any():
            integer_blocks.append(
                pd.DataFrame(values[:, mask].astype("int64"), frame.index, names[mask])
            )
    return _replace_columns(frame, integer_blocks)


def _replace_columns(frame: Any, replacements: list[Any]) -> Any:
    """Return `frame` with columns replaced by same-named ones of the frames in `replacements`.

    A single concatenation avoids the quadratic time of assigning the columns one by one.
    """
    import pandas as pd

    if not replacements:
        return frame
    others = frame.drop(columns=[name for part in replacements for name in part.columns.tolist()])
    return pd.concat([others, *replacements], axis=1)[frame.columns]


def describe_almost_numeric_columns(
    frame: Any, decimal_sign: str, find_lines: Callable[[list[int]], list[int]]
) -> dict[str, str]:
    """Explain, for each text column that is mostly numbers, which cells keep it from being numeric.

    Args:
        frame: The table's text columns.
        decimal_sign: The decimal separator, "." or ",".
        find_lines: Converts row indices to line numbers in the file.

    Returns:
        A dict from column name to a message with the first such cell, its line and a remedy.
    """
    cells_by_column = {
        name: cells
        for name, column in frame.items()
        if len(cells := _find_stray_text_cells(column, decimal_sign))
    }
    first_lines = find_lines([cells.index[0] for cells in cells_by_column.values()])
    return {
        name: _describe_non_numeric_cells(cells_by_column[name], line)
        for name, line in zip(cells_by_column, first_lines, strict=True)
    }


def _find_stray_text_cells(column: Any, decimal_sign: str) -> Any:
    """Return the cells that keep an almost numeric text column from being read as numbers.

    A column is almost numeric if half of its cells or of its distinct values are numbers, or if all
    others resemble numbers, as `<5` does. For codes, many of which begin with a letter, and for any
    other column, the returned Series is empty.
    """
    # Check the first rows first, to skip text columns quickly.
    for sample in ((present := column.dropna()).head(1000), present):
        distinct = sample.unique().tolist()
        words = list_words(distinct, decimal_sign)
        stray = sample[sample.isin(words)]
        are_codes = sum(word[0].isalpha() for word in words) > max(5, len(distinct) / 10)
        are_most = 2 * len(stray) > len(sample) and 2 * len(words) > len(distinct)
        if are_codes or (are_most and not all(map(_suggest_number_fix, words))):
            return stray.head(0)
    return stray


def _suggest_number_fix(cell: str) -> str:
    """Return advice on rewriting a cell such as `<5` or `120/80` as numbers; "" for other text."""
    return next(
        (advice for form, advice in _NUMBER_LIKE_ADVICE.items() if re.fullmatch(form, cell)), ""
    )


def _describe_non_numeric_cells(cells: Any, line: int) -> str:
    """Format a message about a column's non-numeric `cells`, with a suggested fix.

    The message quotes the first cell, whose line number in the file is `line`, and counts the rest.
    """
    cell = cells.iloc[0]
    advice = "correct it or leave it empty"
    if re.fullmatch(r"""[^\d"'\\\n]{1,40}""", cell):
        word = cell if cell.isalpha() and cell.isascii() else f'"{cell}"'
        advice = f"if it means a missing value, set {quote_argument(f'dataset.missing=[{word}]')}"
    more = f" and {len(cells) - 1} more" * (len(cells) > 1)
    return f"{cell[:40]!r} in line {line}{more} ({_suggest_number_fix(cell) or advice})"


def replace_na_words_with_missing(
    path: Path, column_name: str, column: Any, keeps_na_words: bool
) -> Any:
    """Replace words such as "NA" and "None" in a class or client column by missing values.

    A warning is logged, because only the user knows whether such a word is a real class or client.

    Args:
        path: The file, for the warning.
        column_name: Name of the column, for the warning.
        column: A pandas Series of strings.
        keeps_na_words: Whether these words are real names, so that the column is returned
            unchanged.
    """
    is_missing_word = column.isin(MISSING_WORDS)
    if keeps_na_words or not is_missing_word.any():
        return column
    log.warning(
        "%s, column %s: %s in %d rows counts as missing; if it is a name, set keep=%s (on the"
        " command line %s)",
        path,
        column_name,
        " and ".join(sorted(column[is_missing_word].unique())),
        is_missing_word.sum(),
        column_name,
        quote_argument(f"dataset.keep=[{column_name}]"),
    )
    return column.mask(is_missing_word)


def parse_if_numeric(column: Any) -> Any:
    """Convert a text column to numbers if pandas can parse all cells; else return it unchanged."""
    import pandas as pd

    try:
        # Try the first rows first, so that text columns fail quickly.
        pd.to_numeric(column.head(100))
        numbers: Any = pd.to_numeric(column)
    except ValueError:
        return column
    # Keep large numbers as text, since float64 rounding would merge them.
    return column if numbers.abs().max() >= MAX_EXACT_INTEGER else numbers


def has_numeric_collisions(column: Any) -> bool:
    """Return whether distinct texts parse to the same number: 01234 and 1234, or 7E1 and 70.

    1.0 and 1 do not count as distinct: programs write 1.0 once a column has had a missing cell.
    """
    distinct = column.drop_duplicates().dropna().str.replace(r"\.0*$", "", regex=True)
    return bool(parse_if_numeric(distinct.drop_duplicates()).duplicated().any())
