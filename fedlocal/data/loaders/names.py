"""Merge spellings of a client or class name that differ only in spaces or Unicode form."""

from collections import Counter
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.files.cells import clean_text, merge_fullwidth_spellings
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def map_to_canonical_spellings(spellings: Iterable[str], location: str) -> dict[str, str]:
    """Map each spelling of a client or class name to one canonical spelling.

    Spellings are merged if they differ only in Unicode form, surrounding spaces, kinds of spaces or
    full-width letters. Names that differ in letter case stay distinct, with a warning.

    Args:
        spellings: Names as the data have them.
        location: The file and column that the names come from, for warnings.

    >>> map_to_canonical_spellings(["Bern", "Bern "], "sites.npz: client_ids")
    {'Bern': 'Bern', 'Bern ': 'Bern'}
    """
    distinct = [*dict.fromkeys(spellings)]
    names = dict(
        zip(distinct, merge_fullwidth_spellings([*map(clean_text, distinct)]), strict=True)
    )
    counts = Counter(names.values())
    if merged := [name for name, count in counts.items() if count > 1]:
        log.warning(
            "%s: several spellings are read as one name: %s", location, format_name_list(merged)
        )
    folded = Counter(name.casefold() for name in counts)
    if case_variants := [name for name in counts if folded[name.casefold()] > 1]:
        log.warning(
            "%s: these names differ only in letter case and are kept apart; use one spelling"
            " if they mean the same: %s",
            location,
            format_name_list(case_variants),
        )
    return names


def factorize_names(values: NDArray[Any], location: str) -> tuple[list[str], NDArray[np.int64]]:
    """Encode client or class names as integers; return the sorted distinct names and the codes.

    Names that differ only in spaces or Unicode form are merged.

    Args:
        values: One name per example, as strings or numbers, [n].
        location: The file and column that the names come from, for warnings.
    """
    distinct, indices = np.unique(values, return_inverse=True)
    if distinct.dtype.kind == "U":
        names = [*map_to_canonical_spellings(distinct.tolist(), location).values()]
        distinct, merged_indices = np.unique(names, return_inverse=True)
        indices = merged_indices[indices]
    return [str(name) for name in distinct], indices.astype(np.int64, copy=False)
