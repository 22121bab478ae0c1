"""Interpret text cells as numbers, Booleans or normalized text, and infer each column's type."""

import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from itertools import filterfalse
from pathlib import Path
from typing import Any

from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.machine.systems import quote_argument
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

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
# Labels of a final row of totals, without a colon.
TOTAL_LABELS = {
    "total",
    "totals",
    "grand total",
    "sum",
    "average",
    "mean",
    "summe",
    "gesamt",
    "gesamtsumme",
    "insgesamt",
    "durchschnitt",
    "mittelwert",
    "somme",
    "moyenne",
    "totale",
    "somma",
    "media",
    "suma",
    "totaal",
}

Units = dict[str, str]
# Cells that stand for numbers, and what to write in their place.
_NUMBER_LIKE_ADVICE = {
    r"[<>\u2264\u2265]=? ?[\d.,]+": "write a number, such as half of a lower limit",
    r"\d+ ?/ ?\d+": "write two columns for two numbers",
    r"\([\d.,]+\)|[\d.,]+-": "if it is negative, write the minus in front",
}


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


def is_summary_row_label(cell: str) -> bool:
    """Return whether a cell is a word such as "Total" or "Average" that labels a summary row."""
    return cell.rstrip(" :").lower() in TOTAL_LABELS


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

    `decimal_sign` is the file's decimal separator, or None if no cell shows it.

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

    An empty string becomes a missing value. Full-width spellings are merged with their ASCII
    equivalents where both occur.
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
    bare = [cell.removeprefix(prefix).removesuffix(suffix).strip() for cell in cells]
    return bare, prefix + suffix


def _parse_numbers_or_booleans(cells: list[str], decimal_sign: str | None) -> list[Any] | None:
    """Parse a column's strings as numbers or as Booleans, with None for each missing cell.

    The result is None if the cells are neither all numbers nor all Booleans, or if an integer is
    too large for float64 to hold exactly.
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


def convert_to_inferred_dtypes(
    path: Path, frame: Any, decimal_sign: str | None, text_columns: set[str]
) -> tuple[Any, Units]:
    """Convert each column but the `text_columns` to float64, int64 or bool if its cells allow it.

    The second result has the unit of each column whose cells state one.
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

    Each message has the first such cell, its line and a remedy. `frame` has only text columns, and
    `find_lines` converts its row indices to line numbers in the file.
    """
    cells_by_column = {
        name: cells
        for name, column in frame.items()
        if len(cells := _find_stray_text_cells(column, decimal_sign))
    }
    first_lines = find_lines([cells.index[0] for cells in cells_by_column.values()])
    messages = {}
    for (name, cells), line in zip(cells_by_column.items(), first_lines, strict=True):
        cell = cells.iloc[0]
        advice = "correct it or leave it empty"
        if re.fullmatch(r"""[^\d"'\\\n]{1,40}""", cell):
            word = cell if cell.isalpha() and cell.isascii() else f'"{cell}"'
            setting = quote_argument(f"dataset.missing=[{word}]")
            advice = f"if it means a missing value, set {setting}"
        advice = _suggest_number_fix(cell) or advice
        more = f" and {len(cells) - 1} more" * (len(cells) > 1)
        messages[name] = f"{cell[:40]!r} in line {line}{more} ({advice})"
    return messages


def _find_stray_text_cells(column: Any, decimal_sign: str) -> Any:
    """Return the cells that keep an almost numeric text column from being read as numbers.

    A column is almost numeric if half of its cells or of its distinct values are numbers, or if all
    others resemble numbers, as `<5` does. For codes, many of which begin with a letter, and for any
    other column, the returned Series is empty.
    """
    # Check the first rows first, to skip text columns quickly.
    for sample in ((present := column.dropna()).head(1000), present):
        distinct: list[str] = sample.unique().tolist()
        # Numbers may share a unit.
        numeric = [cell for cell in distinct if any(map(str.isdecimal, cell))]
        bare = dict(zip(numeric, _strip_shared_unit(numeric)[0], strict=True))
        words = [
            cell
            for cell in distinct
            if not (is_missing(cell) or is_number(bare.get(cell, cell), decimal_sign))
        ]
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


def replace_na_words_with_missing(
    path: Path, column_name: str, column: Any, keeps_na_words: bool
) -> Any:
    """Replace words such as "NA" and "None" in a class or client column by missing values.

    A warning is logged, because only the user knows whether such a word is a real class or client.
    `keeps_na_words` says that it is.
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
