"""Compare the label indices that two datasets or machines assign to their classes."""

from collections.abc import Iterable, Mapping
from itertools import permutations
from typing import NamedTuple
from unicodedata import normalize


class ClassNumbering(NamedTuple):
    """The mapping from class names to label indices that a dataset or a machine declares.

    Attributes:
        source: Name of the dataset or the machine, for messages.
        numbers: Label index of each class name. Indices may have gaps or be shared.
        is_strict: Whether the names must match. Two strict numberings conflict if they give one
            index different names, which could otherwise be translations of each other.
        is_short: Whether the indices are 0..k-1 with k below the run's number of classes. This
            happens when a loader numbers only the classes that occur in its local data.
    """

    source: str
    numbers: Mapping[str, int]
    is_strict: bool = False
    is_short: bool = False


def index_class_names(names: Iterable[object]) -> dict[str, int]:
    """Map each class name to its position, which is its label index."""
    return {str(name): number for number, name in enumerate(names)}


def is_partial_numbering(class_indices: Mapping[str, int], num_classes: int | None) -> bool:
    """Return whether a mapping from class names to label indices covers only the first classes.

    This is the case if its indices are exactly 0..k-1, with 0 < k < `num_classes`. It suggests that
    a loader has numbered only the classes in its local data. An unknown `num_classes` (None) gives
    False.
    """
    used = {*class_indices.values()}
    return 0 < len(used) < (num_classes or 0) and max(used) < len(used)


def describe_numbering_difference(one: ClassNumbering, other: ClassNumbering) -> str:
    """Return a message on the first difference between two class numberings; "" for none.

    A difference is a label index that they name differently, or a class name to which they give
    different indices.
    """
    return _describe_class_name_mismatch(one, other) or _describe_class_index_mismatch(one, other)


def describe_numbering_conflict(one: ClassNumbering, other: ClassNumbering) -> str:
    """Describe how two class numberings contradict each other; "" if they are compatible.

    A class name with two different indices is a conflict. An index with two different names may be
    a translation, so it is a conflict only if both numberings are strict, or if one of them has
    fewer classes than the run.
    """
    if (one.is_strict and other.is_strict) or one.is_short or other.is_short:
        return describe_numbering_difference(one, other)
    for indices, names in permutations((one.numbers, other.numbers)):
        # The names "1" and "2" may stand for "0" and "1".
        if _are_named_by_index(indices) and names.keys() - indices.keys():
            return ""
    return _describe_class_index_mismatch(one, other)


def _are_named_by_index(class_indices: Mapping[str, int]) -> bool:
    """Return whether every class is named after its own label index: "0", "1", ..."""
    return all(name == str(number) for name, number in class_indices.items())


def _describe_class_index_mismatch(one: ClassNumbering, other: ClassNumbering) -> str:
    """Describe a class name that has different label indices in two numberings; "" for none."""
    first, second = _align_class_name_spellings(one, other)
    for name, number in first.items():
        if second.get(name, number) != number:
            return (
                f"class {name!r} has the number {number} in {one.source}, but {second[name]} in"
                f" {other.source}"
            )
    return ""


def _describe_class_name_mismatch(one: ClassNumbering, other: ClassNumbering) -> str:
    """Describe a label index that has different class names in two numberings; "" for none."""
    first, second = _align_class_name_spellings(one, other)
    agreed = {number for _, number in first.items() & second.items()}
    names = {number: name for name, number in second.items() if number not in agreed}
    for name, number in first.items():
        if number in names:
            return (
                f"class {number} is {name!r} in {one.source}, but {names[number]!r} in"
                f" {other.source}"
            )
    return ""


def _align_class_name_spellings(
    one: ClassNumbering, other: ClassNumbering
) -> tuple[Mapping[str, int], ...]:
    """Align the spelling of the class names in two numberings, so that they can be compared.

    Returns:
        The {class name: label index} mappings of `one` and `other`. Names of `other` that differ
        only in case, outer spaces or Unicode form are spelled as in `one`, unless that would merge
        two classes. Both are empty if one side has real names and the other only "0", "1", ...
    """
    first = one.numbers
    second = other.numbers
    for indices, names in permutations((first, second)):
        # The names "0", "1", ... say nothing about classes with real names.
        if _are_named_by_index(indices) and not any(map(str.isdigit, names)):
            return {}, {}
    spellings = {normalize_for_comparison(name): name for name in first}
    if len(spellings) < len(first) or len({*map(normalize_for_comparison, second)}) < len(second):
        # "A" and "a" are two classes.
        return first, second
    return first, {
        spellings.get(normalize_for_comparison(name), name): n for name, n in second.items()
    }


def normalize_for_comparison(name: str) -> str:
    """Normalize a name for comparison: apply Unicode NFKC, strip spaces and fold the case."""
    return normalize("NFKC", name).strip().casefold()
