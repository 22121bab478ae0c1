"""Compare the numbers that two sets or machines give to their classes."""

from collections.abc import Iterable, Mapping
from itertools import permutations
from typing import NamedTuple
from unicodedata import normalize


class Numbering(NamedTuple):
    """The stated classes of a set or a machine.

    Attributes:
        source: The set or the machine, for messages.
        numbers: The number of each name. Numbers may be missing, and names may share a number.
        is_strict: True if another strict numbering must also use the same names.
        is_short: True if it numbers fewer classes than the run has, from 0 and without a gap, as a
            loader does that counts only the classes that it finds.
    """

    source: str
    numbers: Mapping[str, int]
    is_strict: bool = False
    is_short: bool = False


def number_names(names: Iterable[object]) -> dict[str, int]:
    """Return the position of each name."""
    return {str(name): number for number, name in enumerate(names)}


def is_short(numbers: Mapping[str, int], num_classes: int | None) -> bool:
    """Return the attribute `is_short` of a numbering."""
    used = {*numbers.values()}
    return 0 < len(used) < (num_classes or 0) and max(used) < len(used)


def find_difference(one: Numbering, other: Numbering) -> str:
    """Describe a number with different names, or a name with different numbers; "" for none."""
    return _find_renamed_class(one, other) or _find_moved_class(one, other)


def find_conflict(one: Numbering, other: Numbering) -> str:
    """Describe a difference unless it may be a mere translation of the names; "" for none."""
    if (one.is_strict and other.is_strict) or one.is_short or other.is_short:
        return find_difference(one, other)
    for indices, names in permutations((one.numbers, other.numbers)):
        # The names "1" and "2" may stand for "0" and "1".
        if _are_indices(indices) and names.keys() - indices.keys():
            return ""
    return _find_moved_class(one, other)


def _are_indices(numbers: Mapping[str, int]) -> bool:
    return all(name == str(number) for name, number in numbers.items())


def _find_moved_class(one: Numbering, other: Numbering) -> str:
    first, second = _match_spellings(one, other)
    for name, number in first.items():
        if second.get(name, number) != number:
            return (
                f"class {name!r} has the number {number} in {one.source}, but {second[name]} in"
                f" {other.source}"
            )
    return ""


def _find_renamed_class(one: Numbering, other: Numbering) -> str:
    first, second = _match_spellings(one, other)
    agreed = {number for _, number in first.items() & second.items()}
    names = {number: name for name, number in second.items() if number not in agreed}
    for name, number in first.items():
        if number in names:
            return (
                f"class {number} is {name!r} in {one.source}, but {names[number]!r} in"
                f" {other.source}"
            )
    return ""


def _match_spellings(one: Numbering, other: Numbering) -> tuple[Mapping[str, int], ...]:
    """Return both numberings in the spelling of the first; empty ones if they are incomparable."""
    first = one.numbers
    second = other.numbers
    for indices, names in permutations((first, second)):
        # The names "0", "1", ... say nothing about classes with real names.
        if _are_indices(indices) and not any(map(str.isdigit, names)):
            return {}, {}
    spellings = {fold_name(name): name for name in first}
    if len(spellings) < len(first) or len({*map(fold_name, second)}) < len(second):
        # "A" and "a" are two classes.
        return first, second
    return first, {spellings.get(fold_name(name), name): n for name, n in second.items()}


def fold_name(name: str) -> str:
    """Return a name without its letter case, Unicode form and surrounding spaces."""
    return normalize("NFKC", name).strip().casefold()
