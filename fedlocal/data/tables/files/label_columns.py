"""Read class and client columns, in which `None` and `01234` may be names."""

from pathlib import Path
from typing import Any

from fedlocal.data.tables.files.cells import MAX_EXACT_INTEGER, MISSING_WORDS
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.systems import quote_argument

log = get_logger(__name__)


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
