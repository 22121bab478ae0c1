"""What the columns are called, and which of them a user means."""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import Any

from fedlocal.data.tables.files.damage import check_rows
from fedlocal.data.tables.files.layout import Layout
from fedlocal.data.tables.files.packing import Source


def given_names(source: Source, layout: Layout, frame: Any) -> list[str]:
    """Return a name for each parsed column up to the last with cells; empty where the file has none.

    Raises:
        ValueError: A row has more cells than there are names.
    """
    width = next((place + 1 for place in frame.columns[::-1] if frame[place].notna().any()), 1)
    if layout.names is None:
        if width > layout.usual:
            check_rows(source, layout, layout.usual)
        return [f"column {place}" for place in range(1, width + 1)]
    names = layout.names
    if len(names) < width:
        full = width == len(names) + 1 and names[-1] and not frame[width - 1].hasnans
        if full and _names_rows(frame[0]):
            # R names all columns but this one.
            return ["", *names]
        check_rows(source, layout, len(names))
    width = max([width, *(place for place, name in enumerate(names, start=1) if name)])
    return (names + [""] * width)[:width]


def _names_rows(first: Any) -> bool:
    """Whether the first column names or counts the rows.

    Otherwise a cell more than names may come from a decimal comma between commas.
    """
    if first.dtype == "int64":
        return first.tolist() == list(range(1, len(first) + 1))
    return first.dtype != "float64" and first.is_unique


def unique(given: Iterable[str]) -> list[str]:
    """Return unique names in NFC on one line each.

    >>> unique(["x", "x", "", "x.1"])
    ['x', 'x.2', 'column 3', 'x.1']
    """
    plain = (" ".join(unicodedata.normalize("NFC", name).split()) for name in given)
    names = [name or f"column {place}" for place, name in enumerate(plain, start=1)]
    taken, seen, counts = set(names), set[str](), Counter[str]()
    for place, name in enumerate(names):
        while name in seen and names[place] in taken:
            counts[name] += 1
            names[place] = f"{name}.{counts[name]}"
        seen.add(name)
        taken.add(names[place])
    return names


def places_of(
    names: Sequence[str], wanted: Iterable[str | int | None], patterns: bool = False
) -> set[int]:
    """Return the places of columns by name or number from 1; in any letter case if none is exact.

    >>> places_of(["Age", "age", "Sex", "Town", "x"], ["age", "SEX", "t*", 5, None], patterns=True)
    {1, 2, 3, 4}
    """
    if not (asked := [each for each in wanted if each is not None]):
        return set()
    exact = {name: place for place, name in enumerate(names)}
    folded: dict[str, list[int]] = {}
    for name, place in exact.items():
        folded.setdefault(name.casefold(), []).append(place)

    def find(each: str | int) -> list[int]:
        if not isinstance(each, str):
            return [each - 1] * (1 <= each <= len(names))
        same, alike = [exact[each]] if each in exact else [], folded.get(each.casefold(), [])
        if patterns and re.search(r"[*?[]", each):
            same += [place for name, place in exact.items() if fnmatchcase(name, each)]
            lower = (its for name, its in folded.items() if fnmatchcase(name, each.casefold()))
            return same or alike or [place for its in lower for place in its]
        return same or alike * (len(alike) == 1)

    return {place for each in asked for place in find(each)}
