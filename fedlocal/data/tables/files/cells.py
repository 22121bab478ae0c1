"""Interpret text cells as numbers, Booleans or normalized text."""

import re
import unicodedata
from collections.abc import Iterable
from itertools import filterfalse
from typing import Any

from fedlocal.utils.machine.systems import quote_argument

# Missing values in addition to empty cells: a question mark, and pandas' NA words. `None` is one
# only as a class or a client.
MISSING_WORDS = (
    "?",
    "NA",
    "N/A",
    "n/a",
    "<NA>",
    "#N/A",
    "#N/A N/A",
    "#NA",
    "NULL",
    "null",
    "None",
    "NaN",
    "nan",
    "-NaN",
    "-nan",
    "1.#IND",
    "1.#QNAN",
    "-1.#IND",
    "-1.#QNAN",
)
# A missing value where all other cells are numbers; in a column of text these may be categories.
# Words that may also mean zero, such as none and n.d., are not among them.
MISSING_NUMBER_WORDS = {
    "-",
    "--",
    "---",
    "\u2013",
    "\u2014",
    ".",
    "..",
    "null",
    "missing",
    "unknown",
    "na",
    "n.a.",
    "n.a",
    "n. a.",
    "n/a",
    "<na>",
    "nan",
    "#n/a",
    "#value!",
    "#div/0!",
    "k.a.",
    "k.a",
    "k. a.",  # keine Angabe
}

# Characters to strip from a cell. Fixed-width exports pad with zero bytes.
BLANKS = "".join(map(chr, range(33))) + "\x85\xa0\u2007\u202f\u3000\ufeff"
# Unicode variants of the space. The lookbehind keeps matching linear in a long run of spaces.
_SPACES = re.compile("(?:(?<! ) +)?[\xa0\u1680\u2000-\u200a\u202f\u205f\u3000]+ *")
# float64 represents every integer up to this value exactly.
MAX_EXACT_INTEGER = 1 << 53

_GROUPED = r"[1-9]\d{{0,2}}(?:[{0} '\u2019\u00a0\u202f]\d{{3}})+"
_NUMBER = r"[+-]?(?:" + _GROUPED + r"|\d+|(?=[{1}]\d))(?P<rest>(?:[{1}]\d*)?(?:[eE][+-]?\d+)?)"
_THOUSANDS_SIGN = {".": ",", ",": "."}
_NUMBER_PATTERNS = {
    sign: re.compile(_NUMBER.format(_THOUSANDS_SIGN[sign], sign), re.ASCII)
    for sign in _THOUSANDS_SIGN
}
# Maps full-width characters, from Japanese and Chinese keyboards, and the minus sign to ASCII.
_TO_ASCII = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)} | {0x2212: "-"}
# A number with a currency or percent sign, or with a unit after a space.
_MONEY = "$\u20ac\xa3\xa5"
_WITH_UNIT = re.compile(
    rf"(?P<before>[{_MONEY}]?)[^{_MONEY}]*?\d"
    rf"(?P<after>\s?[%{_MONEY}]|\s?°[CF]|\s(?:[^\W\d]|/|1/|10[*^])\S{{0,15}}(?: Hg)?|)"
)
# Month names are not units: "12 May" is a date.
_MONTHS = re.compile(
    r"jan(uary?|vier)?|feb(ruary?)?|février|mar(ch|s)?|märz|apr(il)?|avril|ma[iy]|jun[ei]?|juin"
    r"|jul[iy]?|juillet|aug(ust)?|août|sept?|o[ck]t|nov|de[cz]"
    r"|(sept|nov|d[eé]c|dez)emb(er|re)|o[ck]tob(er|re)"
)
_BOOLEANS = {"true": True, "false": False}


def is_number(cell: str, decimal_sign: str) -> bool:
    """Return whether a cell is a number with this decimal sign; thousands may be grouped.

    >>> [is_number(cell, ".") for cell in ("-1.5e3", "1,234.5", "12,34", "20_29", "")]
    [True, True, False, False, False]
    """
    return _NUMBER_PATTERNS[decimal_sign].fullmatch(cell) is not None


def is_number_in_either_notation(cell: str) -> bool:
    """Return whether a table cell is a number, with either a decimal point or a decimal comma."""
    return is_number(cell, ".") or is_number(cell, ",")


def is_missing(cell: str) -> bool:
    """Return whether a cell is empty, or marks a missing number, as "?", "-" and "n/a" do."""
    return not cell or cell == "?" or cell.lower() in MISSING_NUMBER_WORDS


def is_boolean(cell: str) -> bool:
    """Return whether a cell is "true" or "false", ignoring case."""
    return cell.lower() in _BOOLEANS


def infer_decimal_sign(cells: Iterable[str]) -> str | None:
    """Infer the decimal separator by majority vote of the cells; None if no cell decides it.

    >>> infer_decimal_sign(["5,8", "1.234"]), infer_decimal_sign(["1,234", "7"])
    (',', None)
    """
    signed = (cell for cell in cells if "." in cell or "," in cell)
    votes = [is_number(cell, ".") - is_number(cell, ",") for cell in signed]
    if not any(votes):
        return None
    return "." if sum(votes) >= 0 else ","


def parse_text_column(column: Any, decimal_sign: str | None) -> tuple[Any, str]:
    """Parse a text column as float64, int64 or bool if possible, else as stripped text in NFC.

    Args:
        column: A pandas Series of text.
        decimal_sign: The file's decimal separator, or None if no cell shows it.

    Returns:
        The parsed column, and the unit that all of its numbers share, or "": 20 % gives 20 and "%".

    Raises:
        ValueError: The cells are numbers, and their values depend on the unknown decimal separator.
    """
    import numpy as np
    import pandas as pd

    codes, values = pd.factorize(column)
    cells = [*map(clean_text, values.tolist())]
    unitless, unit = _strip_shared_unit(cells)
    numbers = _parse_numbers_or_booleans(unitless, decimal_sign)
    if numbers is None:
        return _unfactorize_text_column(cells, codes, column), ""
    # The appended entry is for code -1, a missing cell.
    complete = None not in numbers and (codes >= 0).all()
    parsed = np.array(numbers) if complete else np.array([*numbers, None], float)
    return pd.Series(parsed[codes], column.index), unit


def to_clean_text_column(column: Any) -> Any:
    """Convert a pandas Series of any dtype to stripped strings in Unicode NFC form.

    Missing values stay missing, and a whole float such as 1.0 becomes "1".
    """
    import pandas as pd

    codes, values = pd.factorize(column)
    distinct = values.tolist()
    if column.dtype.kind == "f":
        # A whole number is the same text as integer and as float.
        distinct = [int(value) if value.is_integer() else value for value in distinct]
    return _unfactorize_text_column([*map(clean_text, distinct)], codes, column)


def _unfactorize_text_column(distinct_texts: list[str], codes: Any, original_column: Any) -> Any:
    """Rebuild a pandas Series of strings from the result of `pandas.factorize`.

    Full-width spellings are merged with their ASCII equivalents where both occur.

    Args:
        distinct_texts: The distinct strings. An empty string becomes a missing value.
        codes: Each row's index into `distinct_texts`, or -1 for a missing value.
        original_column: The original Series, whose index the result gets.
    """
    import pandas as pd

    merged = merge_fullwidth_spellings(distinct_texts)
    # The appended entry is for code -1, a missing cell.
    text = pd.Series([cell or None for cell in (*merged, "")], dtype=pd.Series(["text"]).dtype)
    return pd.Series(text.array.take(codes), original_column.index, copy=False)


def merge_fullwidth_spellings(cells: list[str]) -> list[str]:
    """Merge strings that differ only in using full-width (East Asian) or ASCII characters.

    A cell is replaced by its ASCII spelling only if that spelling also occurs in `cells`.
    """
    known = {*cells}
    return [twin if (twin := cell.translate(_TO_ASCII)) in known else cell for cell in cells]


def parse_cell(cell: str) -> str | float:
    """Parse a single cell into a number, "true" or "false", or normalized text.

    >>> [parse_cell(cell) for cell in ("1.0", "01", "TRUE", "Bern")]
    [1.0, 1, 'true', 'Bern']
    """
    number = _parse_number(cell, ".")
    text = cell.lower() if is_boolean(cell) else clean_text(cell).translate(_TO_ASCII)
    return text if number is None else number


def clean_text(value: Any) -> str:
    """Return a cell as text in NFC, stripped, and with special spaces made ordinary spaces."""
    return _SPACES.sub(" ", unicodedata.normalize("NFC", str(value)).strip(BLANKS))


def list_words(cells: list[str], decimal_sign: str) -> list[str]:
    """Return the cells that are neither missing nor numbers, which may share a unit.

    >>> list_words(["7 kg", "none", "8.5 kg", "-"], ".")
    ['none']
    """
    numeric = [cell for cell in cells if any(map(str.isdecimal, cell))]
    bare = dict(zip(numeric, _strip_shared_unit(numeric)[0], strict=True))
    return [
        cell
        for cell in cells
        if not (is_missing(cell) or is_number(bare.get(cell, cell), decimal_sign))
    ]


def _strip_shared_unit(cells: list[str]) -> tuple[list[str], str]:
    """Return the cells without the unit that all of them have, and the unit.

    >>> _strip_shared_unit(["20 %", "7%", ""]), _strip_shared_unit(["12 kg", "12 lb"])
    ((['20', '7', ''], '%'), (['12 kg', '12 lb'], ''))
    """
    present = [*filterfalse(is_missing, cells)]
    if not present or not (match := _WITH_UNIT.fullmatch(present[0])):
        return cells, ""
    prefix = match["before"]
    suffix = match["after"].strip()
    month = _MONTHS.fullmatch(suffix.rstrip(".").lower())
    is_shared = all(cell.startswith(prefix) and cell.endswith(suffix) for cell in present)
    if not prefix + suffix or month or not is_shared:
        return cells, ""
    return [
        cell.removeprefix(prefix).removesuffix(suffix).strip() for cell in cells
    ], prefix + suffix


def _parse_numbers_or_booleans(cells: list[str], decimal_sign: str | None) -> list[Any] | None:
    """Parse a column's strings as numbers or as Booleans, with None for each missing cell.

    `decimal_sign` is the file's decimal separator, or None if it is unknown.

    Returns:
        The values. None if the cells are neither all numbers nor all Booleans, or if an integer is
        too large for float64 to hold exactly.

    Raises:
        ValueError: The values depend on the decimal separator, which is unknown.
    """
    plain = [cell.translate(_TO_ASCII) for cell in cells]
    present = [*filterfalse(is_missing, plain)]
    if (truths := [cell for cell in present if cell != "None"]) and all(map(is_boolean, truths)):
        return [_BOOLEANS.get(cell.lower()) for cell in plain]
    signs = [
        sign for sign in _THOUSANDS_SIGN if all(map(_NUMBER_PATTERNS[sign].fullmatch, present))
    ]
    if not present or not signs:
        return None
    cell = next((cell for cell in present if "." in cell or "," in cell), "")
    if len(signs) > 1 and decimal_sign is None and cell:
        with_comma = quote_argument('dataset.decimal=","')
        raise ValueError(
            f"the decimal separator in {cell} is ambiguous; set decimal='.' or decimal=',' (on the"
            f" command line dataset.decimal=. or {with_comma})"
        )
    sign = decimal_sign if decimal_sign in signs else signs[0]
    numbers = [_parse_number(cell, sign) for cell in plain]
    # Larger integers are identifiers, which float64 rounding would merge.
    exact = all(
        not isinstance(number, int) or abs(number) <= MAX_EXACT_INTEGER for number in numbers
    )
    return numbers if exact else None


def _parse_number(cell: str, decimal_sign: str) -> float | int | None:
    """Parse a cell as a number with this decimal sign; None if it is not a number."""
    if not (match := _NUMBER_PATTERNS[decimal_sign].fullmatch(cell)):
        return None
    rest = match["rest"]
    integer_part = re.sub(r"[^\d+-]", "", cell[: len(cell) - len(rest)])
    return float(integer_part + rest.replace(",", ".")) if rest else int(integer_part)
