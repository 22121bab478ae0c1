"""Normalize a table's column names, and resolve the columns that a user refers to."""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Any

from fedlocal.data.tables.files.damage import (
    check_not_truncated,
    check_row_widths,
    has_equal_row_widths,
)
from fedlocal.data.tables.files.examples import counted
from fedlocal.data.tables.files.layout import Layout
from fedlocal.data.tables.files.packing import Source


def columns(source: Source, layout: Layout, frame: Any) -> tuple[Any, dict[int, str], str]:
    """Match a parsed frame's columns to the header, and drop those that are unnamed and empty.

    Returns:
        The remaining frame, whose columns are still labeled by position; the column names by
        position; and a log note on the dropped columns, or "".

    Raises:
        ValueError: A row has too few or too many cells, or the file is truncated.
    """
    width = next((place + 1 for place in frame.columns[::-1] if frame[place].count()), 1)
    names = layout.names or [f"column {k + 1}" for k in range(min(width, layout.usual))]
    beyond = layout.names and width == len(names) + 1 and names[-1]
    if beyond and not frame[width - 1].hasnans and _is_index_column(frame[0]):
        # R writes no name for the index column.
        names = ["", *names]
    elif width > len(names):
        check_row_widths(source, layout, len(names))
    called = {place: name for place, name in enumerate(names) if name}
    width = max(width, max(called, default=0) + 1)
    if frame[width - 1].hasnans and not has_equal_row_widths(source, layout, width):
        check_row_widths(source, layout, width)
    check_not_truncated(source, layout, frame[width - 1])
    gaps = [place for place in range(width) if place not in called and not frame[place].count()]
    note = counted(len(gaps), "empty column", "left out")
    return frame.drop(columns=[*gaps, *frame.columns[width:]]), called, note


def _is_index_column(first: Any) -> bool:
    """Return whether the first column names or counts the rows.

    Otherwise, rows with one more cell than the header may be due to a decimal comma in a
    comma-separated file.
    """
    if first.dtype == "int64":
        return first.tolist() == list(range(1, len(first) + 1))
    return first.dtype != "float64" and first.is_unique


def unique(given: Iterable[str]) -> list[str]:
    """Normalize column names to single-line NFC, and number empty and duplicate names."""
    plain = (" ".join(unicodedata.normalize("NFC", name).split()) for name in given)
    names = [name or f"column {place}" for place, name in enumerate(plain, start=1)]
    taken = set(names)
    seen = set[str]()
    counts = Counter[str]()
    for place, name in enumerate(names):
        while name in seen and names[place] in taken:
            counts[name] += 1
            names[place] = f"{name}.{counts[name]}"
        seen.add(name)
        taken.add(names[place])
    return names


def places_of(names: list[str], *wanted: str | int | None, patterns: bool = False) -> set[int]:
    """Return the 0-based positions of the `wanted` columns; unknown columns are skipped.

    Args:
        names: The table's column names.
        wanted: Names or 1-based numbers. A name without an exact match is matched ignoring case.
        patterns: Whether a wanted name may be a glob pattern.
    """
    exact = {name: place for place, name in enumerate(names)}
    folded: dict[str, list[int]] = {}
    for name, place in exact.items() if any(wanted) else ():
        folded.setdefault(name.casefold(), []).append(place)

    def find(each: str | int) -> list[int]:
        if not isinstance(each, str):
            return [each - 1] * (1 <= each <= len(names))
        same = [exact[each]] if each in exact else []
        alike = folded.get(each.casefold(), [])
        if patterns and re.search(r"[*?[]", each):
            same += [place for name, place in exact.items() if fnmatchcase(name, each)]
            lower = (its for name, its in folded.items() if fnmatchcase(name, each.casefold()))
            return same or alike or [place for its in lower for place in its]
        return same or alike * (len(alike) == 1)

    return {place for each in wanted if each is not None for place in find(each)}
