"""Normalize a table's column names, and resolve the columns that a user refers to."""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Any

from fedlocal.data.tables.files.examples import format_count_note
from fedlocal.data.tables.files.layout import TextLayout
from fedlocal.data.tables.files.malformed_rows import (
    check_not_truncated,
    check_row_widths,
    passes_fast_row_width_check,
)
from fedlocal.data.tables.files.packing import Source


def match_columns_to_header(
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

    R writes such a column without a name, so that the rows have one more cell than the header. This
    check tells that case from an error, such as a decimal comma in a comma-separated file.
    """
    if first_column.dtype == "int64":
        return first_column.tolist() == list(range(1, len(first_column) + 1))
    return first_column.dtype != "float64" and first_column.is_unique


def make_unique_names(raw_names: Iterable[str]) -> list[str]:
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


def find_column_positions(
    names: list[str], *wanted: str | int | None, patterns: bool = False
) -> set[int]:
    """Return the 0-based positions of the `wanted` columns; unknown columns are skipped.

    Args:
        names: The table's column names.
        wanted: Names or 1-based numbers. A name without an exact match is matched ignoring case.
        patterns: Whether a wanted name may be a glob pattern.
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
            pattern_matches = (
                positions
                for name, positions in folded.items()
                if fnmatchcase(name, each.casefold())
            )
            return (
                matches
                or case_matches
                or [position for positions in pattern_matches for position in positions]
            )
        return matches or case_matches * (len(case_matches) == 1)

    return {position for each in wanted if each is not None for position in find(each)}
