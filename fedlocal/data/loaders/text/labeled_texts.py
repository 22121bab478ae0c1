"""Read the texts and the classes of a table for text classification."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np

from fedlocal.data.loaders.names import check_labels_are_alike, factorize_names
from fedlocal.data.tables.columns import (
    Column,
    Frame,
    format_name_list,
    resolve_column_name,
    resolve_column_selectors,
)
from fedlocal.data.tables.files.cells import (
    MISSING_WORDS,
    is_missing,
    is_number_in_either_notation,
    parse_cell,
)
from fedlocal.data.tables.files.frames import Sheet, read_table_file
from fedlocal.data.tables.identifiers import is_explicit_id_name
from fedlocal.data.tables.target import TARGET_NAMES, find_target_name
from fedlocal.data.target_check import count_classes
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.systems import quote_argument

log = get_logger(__name__)

# These name the class of a text if no column has one of `TARGET_NAMES`.
_TOPIC_NAMES = ("category", "sentiment")
# Rows that decide which columns hold numbers.
_SAMPLE_ROWS = 100


def read_labeled_texts(
    path: Path, target: str | None, text: Any, first_class: int, encoding: str | None
) -> tuple[list[str], list[str]]:
    """Return the texts of a file, and their classes. Rows without a class are left out.

    The arguments after `path` are those of `text_csv`.

    Raises:
        ValueError: The file is no table of labeled texts, or its columns are ambiguous.
    """
    names = (*TARGET_NAMES, *_TOPIC_NAMES) if target is None else (str(target).lower(),)
    layout = {"units": False, "totals": 0}
    sheet = read_table_file(path, encoding=encoding, layout=layout, names=names, verbatim=True)
    frame = sheet.frame
    columns = frame.columns.tolist()
    if target is None:
        named = find_target_name(columns) or find_target_name(columns, _TOPIC_NAMES)
    else:
        named = resolve_column_name(columns, target, "dataset.target")
    target = named or columns[0]
    texts = _choose_text_columns(sheet, str(target), text)
    notes = f"; {sheet.notes}" * bool(sheet.notes)
    log.warning("%s: the class is in %s, the text in %s%s", path, target, ", ".join(texts), notes)
    labels = _read_labels(frame[target])
    _warn_of_rows(sheet, labels.isna(), f"left out, as {target} has no class")
    if (labels := labels.dropna()).empty:
        raise ValueError(f"{path}: no examples in the file")
    if named is None:
        _check_class_numbers(sheet, labels, first_class)
    parts = [frame[name][labels.index].fillna("").tolist() for name in texts]
    contents = [*map(" ".join, zip(*parts, strict=True))]
    if sheet.layout.get("separator") == "\t":
        for row, content in zip(labels.index, contents, strict=True):
            if "\t" in content and "\n" in content:
                problem = "quotes join several lines with tabs into one text; quote all such texts"
                refuse_deviation("joined_lines", f"{path}, line {sheet.find_line(row)}: {problem}")
                break
    is_empty = frame[texts].isna().all(axis=1)[labels.index]
    _warn_of_rows(sheet, is_empty, "the text is empty; it stays an example, without words")
    return contents, labels.tolist()


def _choose_text_columns(sheet: Sheet, target: str, stated: Any) -> list[str]:
    """Return the stated columns, all others of a file without a header, or the one with texts."""
    others = [name for name in sheet.frame if name != target]
    if stated:
        return resolve_column_selectors(others, stated, "dataset.text")
    if sheet.layout.get("header", True):
        others = [name for name in others if _holds_texts(sheet.frame, name)]
        if len(others) > 1:
            setting = quote_argument(f"dataset.text=[{others[0]}]")
            raise ValueError(
                f"{sheet.path}: the text may be in {format_name_list(others)}; list the columns to"
                f" read, as in {setting}, and none that reveals the class"
            )
    if not others:
        raise ValueError(f"{sheet.path} has no column of text; dataset=csv reads numbers")
    return others


def _holds_texts(frame: Frame, name: str) -> bool:
    cells = frame[name].dropna().head(_SAMPLE_ROWS).astype(str).str.strip()
    known = [cell for cell in cells if not is_missing(cell)] or cells
    is_numeric = all(map(is_number_in_either_notation, known))
    return not (is_numeric or is_explicit_id_name(name))


def _read_labels(column: Column) -> Column:
    """Return the classes as text, with one notation for each number.

    NA and null are missing values if the other classes are numbers, and names otherwise.
    """
    names = {cell: str(cell).strip() for cell in column.dropna().unique()}
    numbers: dict[Any, Any] = {
        cell: parse_cell(normalize("NFKC", name))
        for cell, name in names.items()
        if not (is_missing(name) or (name in MISSING_WORDS and name != "None"))
    }
    if numbers and all(not isinstance(one, str) and one % 1 == 0 for one in numbers.values()):
        names = {cell: str(int(number)) for cell, number in numbers.items()}
    return column.map({cell: name for cell, name in names.items() if name})


def _check_class_numbers(sheet: Sheet, labels: Column, first_class: int) -> None:
    """Raise ValueError unless a first column that is not named as the class has class numbers."""
    for label in labels.unique():
        number = parse_cell(label)
        if isinstance(number, str) or number % 1 or number < first_class:
            line = sheet.find_line(labels.index[labels == label][0])
            raise ValueError(
                f"{sheet.path}, line {line}: the class is {label[:40]!r}; it must be a whole number"
                f" from {first_class} on (dataset.first_class), or the first line must name the"
                " columns, such as text,label, or dataset.target must name the class column"
            )


def _warn_of_rows(sheet: Sheet, mask: Column, problem: str) -> None:
    if count := int(mask.sum()):
        more = f" and {count - 1} more" * (count > 1)
        log.warning("%s, line %d%s: %s", sheet.path, sheet.find_line(mask.idxmax()), more, problem)


def encode_labels(
    path: Path, labels: Sequence[str], first_class: int
) -> tuple[IntArray, list[str]]:
    """Return the class index of each label, and the class names.

    If all labels are integers, index 0 is the number `first_class`, or the smallest label if that
    is lower. Other labels are indexed in sorted order.
    """
    names, y = factorize_names(np.array(labels, object), f"{path}: the classes")
    if all(map(str.isdecimal, names)):
        first = min(first_class, *map(int, names))
        y = np.array([int(name) - first for name in names])[y]
        return y, [str(first + label) for label in range(count_classes(y, str(path)))]
    check_labels_are_alike(names, str(path))
    log.warning("%s: the classes are %s", path, format_name_list(names, 10))
    return y, names
