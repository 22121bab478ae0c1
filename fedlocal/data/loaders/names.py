"""Compare the names of classes and clients: two spellings of one, and the indices of classes."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from itertools import permutations
from typing import Any, NamedTuple
from unicodedata import normalize

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.files.cells import (
    clean_text,
    is_number_in_either_notation,
    merge_fullwidth_spellings,
)
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def map_to_canonical_spellings(
    spellings: Iterable[str], location: str, are_published: bool = False
) -> dict[str, str]:
    """Map each spelling of a client or class name to one canonical spelling.

    Spellings are merged if they differ only in Unicode form, surrounding spaces, kinds of spaces or
    full-width letters. The result passes `check_distinct_names`.

    Args:
        spellings: Names as the data have them.
        location: The file and column that the names come from, for messages.
        are_published: Whether a benchmark defines these clients, so that similar names stay apart.

    >>> map_to_canonical_spellings(["Bern", "Bern "], "sites.npz: client_ids")
    {'Bern': 'Bern', 'Bern ': 'Bern'}
    """
    distinct = [*dict.fromkeys(spellings)]
    canonical = merge_fullwidth_spellings([*map(clean_text, distinct)])
    counts = Counter(canonical)
    if merged := [name for name, count in counts.items() if count > 1]:
        log.warning(
            "%s: several spellings are read as one name: %s", location, format_name_list(merged)
        )
    if not are_published:
        check_distinct_names(counts, location)
    return dict(zip(distinct, canonical, strict=True))


def factorize_names(
    values: NDArray[Any], location: str, are_published: bool = False
) -> tuple[list[str], NDArray[np.int64]]:
    """Return the sorted names among strings or numbers [n], and the index of each value, [n].

    Strings are merged by `map_to_canonical_spellings`, which takes the other arguments.
    """
    distinct, indices = np.unique(values, return_inverse=True)
    if all(isinstance(name, str) for name in distinct):
        names = map_to_canonical_spellings(distinct.tolist(), location, are_published)
        distinct, merged_indices = np.unique([*names.values()], return_inverse=True)
        indices = merged_indices[indices]
    return [str(name) for name in distinct], indices.astype(np.int64, copy=False)


def fold_name(name: str) -> str:
    """Return a name in lower case and without a final period, for comparisons."""
    return normalize("NFKC", name).strip().casefold().rstrip(".")


def describe_similar_names(names: Iterable[str]) -> str:
    """Name the first two names that differ only in case or a final period; "" if there are none."""
    spellings = dict[str, str]()
    for name in names:
        if (first := spellings.setdefault(fold_name(name), name)) != name:
            return f"{first} and {name} seem to be the same name; use one spelling"
    return ""


def check_distinct_names(names: Iterable[str], location: str) -> None:
    """Refuse classes or clients whose names are similar, unless the user accepts that."""
    if problem := describe_similar_names(names):
        refuse_deviation("similar_names", f"{location}: {problem}")


def describe_words_among_numbers(classes: Collection[str]) -> str:
    """Name the classes that are words, if most are numbers; otherwise return ""."""
    words = [name for name in classes if not is_number_in_either_notation(name)]
    if not 0 < 2 * len(words) < len(classes):
        return ""
    return f"the classes are numbers, apart from {format_name_list(words)}"


def check_labels_are_alike(classes: Collection[str], location: str) -> None:
    """Refuse words among numbered classes, unless the user accepts them as further classes."""
    if problem := describe_words_among_numbers(classes):
        refuse_deviation("mixed_labels", f"{location}: {problem}; correct or delete these rows")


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
        are_named_by_index = all(name == str(number) for name, number in indices.items())
        if are_named_by_index and not any(map(str.isdigit, names)):
            return {}, {}
    spellings = {fold_name(name): name for name in first}
    if len(spellings) < len(first) or len({*map(fold_name, second)}) < len(second):
        # "A" and "a" are two classes.
        return first, second
    return first, {spellings.get(fold_name(name), name): n for name, n in second.items()}
