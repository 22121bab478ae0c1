"""Look up a table's columns by name, and convert their cells to numbers, texts or codes."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from fnmatch import filter as matching
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.files.cells import parse_cell
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.checks import did_you_mean

# A pandas DataFrame and a Series. They are `Any`, as pandas types `frame[name]` as either of them.
Frame = Any
Column = Any
# Maximum number of names in a message.
MAX_LISTED_NAMES = 8
# A Boolean column with missing values is read as text; these are its cells' values.
BOOLEAN_VALUES = {"true": 1, "false": 0}
# Number of cells to process at once, so that they fit into the CPU cache.
BLOCK_CELLS = 1 << 17


class BadCell(ValueError):
    """Raised when a table cell is invalid for its column, such as text among numbers.

    It is built from a pandas Series of the invalid cells, and its message quotes the first one.

    Attributes:
        row: The cell's index label in the data frame.
        column: Name of the cell's column.
    """

    def __init__(self, cells: Column, reason: str) -> None:
        super().__init__(f"the column {cells.name} has {cells.iloc[:1].tolist()[0]!r}, {reason}")
        self.row = cells.index[0]
        self.column = cells.name


def format_name_list(names: Collection[str], limit: int = MAX_LISTED_NAMES) -> str:
    """Join up to `limit` names with commas for a message, followed by "and N more" if needed."""
    shown = ", ".join([*names][:limit])
    return shown + (f" and {len(names) - limit} more" if len(names) > limit else "")


def resolve_column_name(columns: Sequence[str], column: str | int, option_name: str) -> str:
    """Return the name of a column that is given by name, in any letter case, or by number from 1.

    Raises:
        ValueError: No such column; the message names `option_name`, the option that asked for it.

    >>> resolve_column_name(["age", "sex"], 2, "target")
    'sex'
    >>> resolve_column_name(["age", "sex"], "AGE", "target")
    'age'
    """
    if str(column) in columns:
        return str(column)
    if isinstance(column, int) and 1 <= column <= len(columns):
        return columns[column - 1]
    if matches := map_case_variants(columns, [str(column)]):
        return next(iter(matches))
    suggestion = did_you_mean(str(column), columns)
    raise ValueError(
        f"{option_name}={column}: no such column{suggestion}; there are"
        f" {format_name_list(columns, 30)}"
    )


def resolve_column_selectors(
    columns: Sequence[str], selectors: Sequence[str | int] | str | int, option_name: str
) -> list[str]:
    """Resolve column names, 1-based numbers or glob patterns to a list of distinct column names.

    Raises:
        ValueError: A selector matches no column. The message names `option_name`, the option from
            which the selectors come.

    >>> resolve_column_selectors(["label", "pixel0", "pixel1"], ["pixel*"], "keep")
    ['pixel0', 'pixel1']
    """
    names: list[str] = []
    for selector in [selectors] if isinstance(selectors, str | int) else selectors:
        names += matching(columns, str(selector)) or [
            resolve_column_name(columns, selector, option_name)
        ]
    return [*dict.fromkeys(names)]


def match_columns(columns: Collection[str], pattern: str) -> list[str]:
    """Return the column names that match `pattern`; [] if none does.

    An exact match is tried first, then a glob match, and then a case-insensitive match.
    """
    if pattern in columns:
        return [pattern]
    return matching(columns, pattern) or [*map_case_variants(columns, [pattern])]


def map_case_variants(columns: Collection[str], wanted: Collection[str]) -> dict[str, str]:
    """Map column names to the `wanted` names from which they differ only in letter case.

    A wanted name is omitted if a column matches it exactly, or if several columns match it.

    >>> map_case_variants(["Age", "sex", "ID", "Id"], ["age", "sex", "id"])
    {'Age': 'age'}
    """
    present = {*columns}
    wanted_names = {*wanted}
    variants = dict[str, list[str]]()
    lacking = {name.casefold(): name for name in wanted if name not in present}
    for name in columns if lacking else ():
        if name not in wanted_names and name.casefold() in lacking:
            variants.setdefault(lacking[name.casefold()], []).append(name)
    return {names[0]: name for name, names in variants.items() if len(names) == 1}


def with_columns(frame: Frame, values_by_column: Mapping[str, Any]) -> Frame:
    """Return a data frame whose columns named in `values_by_column` have the given new values.

    `frame` is not modified. `DataFrame.assign` would take time quadratic in the number of columns.
    """
    import pandas as pd

    if not values_by_column:
        return frame
    return pd.DataFrame({name: values_by_column.get(name, cells) for name, cells in frame.items()})


def filter_column_names_by_dtype(
    frame: Frame, names: Collection[str], dtype_kinds: str
) -> list[str]:
    """Return the columns among `names` with one of these NumPy dtype kinds, such as "bif"."""
    found = {name for name, kind in frame.dtypes.items() if kind.kind in dtype_kinds}
    return [name for name in names if name in found]


def iterate_numeric_blocks(
    frame: Frame, names: Sequence[str]
) -> Iterator[tuple[Sequence[str], FloatArray]]:
    """Yield numeric columns in blocks: their names, and read-only values [columns, n].

    One pandas operation per column would take minutes for a wide table.
    """
    chosen = frame[names]
    step = max(1, 8 * BLOCK_CELLS // max(len(frame), 1))
    for start in range(0, len(names), step):
        values = chosen.iloc[:, start : start + step].to_numpy(np.float64, na_value=np.nan)
        yield names[start : start + step], np.ascontiguousarray(values.T)


def column_to_floats(column: Column) -> FloatArray:
    """Return a column as float64, NaN where a value is missing; Booleans are 0 and 1.

    Raises:
        BadCell: Non-numeric text, or an infinite value.
    """
    import pandas as pd

    if not pd.api.types.is_numeric_dtype(column):
        cells = column.map(lambda cell: BOOLEAN_VALUES.get(str(cell).lower(), cell))
        values: Column = pd.to_numeric(cells, errors="coerce")
        is_unparsed = values.isna() & column.notna()
        if is_unparsed.any():
            # One non-numeric cell leaves all numbers with a unit as text; report that cell.
            is_word = is_unparsed & ~column.astype(str).str.fullmatch(r"[-+]?[\d.,]+ \S+")
            why = "which is not a number" if is_word.any() else "and not all cells have this unit"
            raise BadCell(column[is_word if is_word.any() else is_unparsed], why)
        column = values
    values = column.to_numpy(dtype=np.float64, na_value=np.nan)
    if np.isinf(values).any():
        raise BadCell(column[np.isinf(values)], "which is infinite")
    return values


def column_to_strings(column: Column) -> Column:
    """Convert a column to strings, keeping missing values; both 1 and 1.0 become "1"."""
    import pandas as pd

    if isinstance(column.dtype, pd.StringDtype):
        return column
    if pd.api.types.is_float_dtype(column):
        return column.map(lambda x: str(int(x)) if x == int(x) else repr(x), na_action="ignore")
    return column.map(str, na_action="ignore")


def uppercase_text_column(column: Column) -> Column:
    """Uppercase a text column for case-insensitive comparison; leave other columns unchanged."""
    return column if column.dtype.kind in "bif" else column_to_strings(column).str.upper()


def encode_categories(column: Column, categories: Sequence[str]) -> NDArray[np.int64]:
    """Return the index of each cell among the given values; -1 if it is unknown or missing.

    Equivalent spellings match (1.0 and 1, TRUE and True), unless `categories` contains both.
    """
    import pandas as pd

    codes, distinct = pd.factorize(column)
    texts = column_to_strings(pd.Series(distinct)).astype(object)
    indices = pd.Index(categories, dtype=object).get_indexer(texts)
    if (indices < 0).any():
        parsed_values = [*map(parse_cell, categories)]
        unambiguous = {
            each: k for k, each in enumerate(parsed_values) if parsed_values.count(each) == 1
        }
        fallback = np.array(
            [unambiguous.get(parse_cell(text), -1) for text in texts], dtype=np.int64
        )
        indices = np.where(indices < 0, fallback, indices)
    # The code of a missing value is -1, which selects the appended entry.
    return np.append(indices, -1)[codes]
