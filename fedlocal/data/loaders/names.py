"""The rule for two spellings of a class or a client."""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Any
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
