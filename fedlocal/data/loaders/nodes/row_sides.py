"""Keep the train/test assignment of a site's rows stable when the site's data change.

The side of a row is its assignment: `TRAIN`, `TEST` or `UNUSED`. A split record has an entry for
every row that a run has seen: the present rows in their order, and then the removed rows. Applying
a record to the data from which it was made changes nothing.
"""

from collections import defaultdict
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.loaders.nodes.row_keys import ROW_KEY_FIELDS
from fedlocal.data.split_constraints import Ties
from fedlocal.utils.arrays import IntArray

# The sides of a row. An unused row is neither trained on nor scored.
TRAIN = 0
TEST = 1
UNUSED = 2
RECORD_DTYPE = np.dtype([*ROW_KEY_FIELDS, ("side", "i1"), ("is_present", "?")])
# Causes of `UnknownSides`.
UNRECOGNIZED = "unrecognized"
MIXED_GROUP = "mixed group"
IMMOVABLE = "immovable"
# The keys in which a row may equal its entry, from the strongest evidence to the weakest.
_MATCH_FIELDS = (
    ["inputs", "target", "group", "file", "in_test"],
    ["group", "inputs"],
    ["inputs", "target"],
    ["inputs"],
    ["file"],
)


class UnknownSides(Exception):
    """Raised when a run's train/test split cannot be carried over to a site's edited data.

    The message is a fixed cause that quotes no private data, such as "unrecognized" (too few rows
    match earlier ones) or "mixed group" (related rows are in both sets).
    """


def create_split_record(row_hashes: NDArray[Any], assignments: IntArray) -> NDArray[Any]:
    """Build the record from which a site restores its train/test split after its data change.

    Args:
        row_hashes: A structured array with the hashes that identify each row.
        assignments: `TRAIN`, `TEST` or `UNUSED` for each row.

    Returns:
        A structured array with the fields of `row_hashes`, the assignment ("side"), and a flag
        "is_present" that is True for every row.
    """
    record = np.ones(len(row_hashes), RECORD_DTYPE)
    for name, _ in ROW_KEY_FIELDS:
        record[name] = row_hashes[name]
    record["side"] = assignments
    return record


def carry_over_train_test_split(
    split_record: NDArray[Any],
    row_hashes: NDArray[Any],
    row_groups: Ties | None,
    from_data_function: bool,
) -> tuple[IntArray, NDArray[Any]]:
    """Assign each row to `TRAIN`, `TEST` or `UNUSED`, consistently with the run's earlier split.

    This keeps training and test rows apart when a deployment site edits its data during a run.
    Recognized rows keep their assignment. New rows are trained on by default, but are tested on if
    their group is held out, and left unused if they might leak between the two sets.

    Args:
        split_record: The digests and assignments of all rows that the run has seen.
        row_hashes: The hashes of each current row's inputs, target, group name and file path.
        row_groups: The groups of related rows (such as one patient's) outside the site's explicit
            test set, or None.
        from_data_function: Whether the rows come from a site's custom data function, which may
            preprocess and split them differently after any edit.

    Returns:
        The assignment of each present row, and the updated record.

    Raises:
        UnknownSides: Too few rows are recognized, or a group has training and held-out rows.
    """
    entries = _match_rows_to_record(split_record, row_hashes)
    is_new = entries < 0
    sides = np.where(is_new, TRAIN, split_record["side"][entries]).astype(np.int64)
    has_moved = ~is_new & (sides == np.where(row_hashes["in_test"], TRAIN, TEST))
    if not (from_data_function and has_moved.any()):
        # The site means these rows for tests, but they may be edited training rows.
        sides[is_new & row_hashes["in_test"]] = UNUSED
    was_trained = split_record["side"] == TRAIN
    untrained = np.setdiff1d(
        split_record["inputs"][~was_trained], split_record["inputs"][was_trained]
    )
    sides[is_new & np.isin(row_hashes["inputs"], untrained)] = UNUSED
    if row_groups is not None:
        rows = _find_held_out_group_rows(split_record, row_hashes, row_groups, entries)
        sides[rows[is_new[rows]]] = TEST
    # The earlier content of a replaced file keeps an entry, since it may return under any name.
    removed = np.delete(
        split_record, entries[~is_new & (split_record["inputs"][entries] == row_hashes["inputs"])]
    )
    if (sides[is_new] == TRAIN).any():
        # A new training row may be a held-out row after an edit, which the site may undo later.
        is_unnamed = (removed["group"] == 0) & (removed["file"] == 0)
        is_suspect = removed["is_present"] & (removed["side"] == TEST) & is_unnamed
        if from_data_function and is_suspect.sum() > (sides == TEST).sum():
            raise UnknownSides(UNRECOGNIZED)
        removed["side"][is_suspect] = UNUSED
    if TRAIN not in sides or (TEST not in sides and TEST in split_record["side"]):
        raise UnknownSides(UNRECOGNIZED)
    removed["is_present"] = False
    present = create_split_record(row_hashes, sides)[~is_new | (sides != UNUSED)]
    return sides, np.concatenate([present, removed])


def _match_rows_to_record(split_record: NDArray[Any], row_hashes: NDArray[Any]) -> IntArray:
    """Match a site's current rows to the rows that the run has seen before, by their hashes.

    Exact matches come first, then matches on fewer fields, such as only the inputs or the file
    path. Duplicate rows are matched one to one, in order.

    Args:
        split_record: The hashes of the earlier rows, as a structured array.
        row_hashes: The hashes of the current rows.

    Returns:
        For each current row, its index in `split_record`, or -1 if the row is new.
    """
    entries = np.full(len(row_hashes), -1)
    for names in _MATCH_FIELDS:
        unmatched = np.setdiff1d(np.flatnonzero(split_record[names[0]]), entries)[::-1]
        queues = defaultdict[Any, list[int]](list)
        for entry, key in zip(
            unmatched.tolist(), split_record[names][unmatched].tolist(), strict=True
        ):
            queues[key].append(entry)
        rows = np.flatnonzero(entries < 0)
        if "inputs" not in names:
            rows = rows[~np.isin(row_hashes["inputs"][rows], split_record["inputs"])]
        for row, key in zip(rows, row_hashes[names][rows].tolist(), strict=True):
            if queue := queues.get(key):
                entries[row] = queue.pop()
    return entries


def _find_held_out_group_rows(
    split_record: NDArray[Any], row_hashes: NDArray[Any], row_groups: Ties, record_indices: IntArray
) -> IntArray:
    """Return the indices of a site's current rows whose group was earlier kept out of training.

    A group, such as one patient's rows, is recognized by its name or by any of its rows.

    Args:
        split_record: The hashes and train/test assignments of the rows that the run has seen
            before.
        row_hashes: The hashes of the current rows, including those of their group names.
        row_groups: The group index of each current row.
        record_indices: Each current row's index in `split_record`, or -1 for a new row.

    Raises:
        UnknownSides: A group has both training and held-out rows.
    """
    names = row_hashes["group"][: len(row_groups.groups)]
    record_indices = record_indices[: len(row_groups.groups)]

    def find_groups(is_chosen: NDArray[np.bool_]) -> IntArray:
        has_name = (names != 0) & np.isin(names, split_record["group"][is_chosen])
        return row_groups.groups[has_name | ((record_indices >= 0) & is_chosen[record_indices])]

    held_out = find_groups(split_record["side"] != TRAIN)
    if np.isin(held_out, find_groups(split_record["side"] == TRAIN)).any():
        raise UnknownSides(MIXED_GROUP)
    return np.flatnonzero(np.isin(row_groups.groups, held_out))
