"""Compare the label indices that two datasets or machines assign to their classes."""

from collections.abc import Iterable, Mapping
from itertools import permutations
from typing import NamedTuple

from fedlocal.data.loaders.names import fold_name
from fedlocal.utils.deviations import refuse_deviation


class ClassNumbering(NamedTuple):
    """The mapping from class names to label indices that a dataset or a machine declares.

    Attributes:
        source: Name of the dataset or the machine, for messages.
        numbers: Label index of each class name. Indices may have gaps or be shared.
        is_strict: Whether its source certainly lists the classes of the labels, in their order.
    """

    source: str
    numbers: Mapping[str, int]
    is_strict: bool = False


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


def check_class_numberings(numberings: Iterable[ClassNumbering], advice: str) -> None:
    """Refuse numberings that give a class two indices or an index two names, with a remedy."""
    earlier = list[ClassNumbering]()
    names = set[str]()
    for numbering in numberings:
        for other in earlier:
            if difference := _describe_difference(other, numbering):
                problem = f"{difference}; labels are joined by number, so {advice}"
                refuse_deviation("class_lists", problem)
                return
        # Thousands of clients are not compared in pairs.
        if numbering.numbers.keys() - names:
            earlier.append(numbering)
            names.update(numbering.numbers)


def _are_named_by_index(class_indices: Mapping[str, int]) -> bool:
    """Return whether every class is named after its own label index: "0", "1", ..."""
    return all(name == str(number) for name, number in class_indices.items())


def _describe_difference(one: ClassNumbering, other: ClassNumbering) -> str:
    """Describe the first difference between two numberings; "" if there is none."""
    first, second = _align_class_name_spellings(one, other)
    agreed = {number for _, number in first.items() & second.items()}
    names = {number: name for name, number in second.items() if number not in agreed}
    for name, number in first.items():
        if number in names:
            return (
                f"class {number} is {name!r} in {one.source}, but {names[number]!r} in"
                f" {other.source}"
            )
        if second.get(name, number) != number:
            return (
                f"class {name!r} has the number {number} in {one.source}, but {second[name]} in"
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
    spellings = {fold_name(name): name for name in first}
    if len(spellings) < len(first) or len({*map(fold_name, second)}) < len(second):
        # "A" and "a" are two classes.
        return first, second
    return first, {spellings.get(fold_name(name), name): n for name, n in second.items()}
