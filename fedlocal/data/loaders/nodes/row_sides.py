"""Keep the train/test assignment of a site's rows stable when the site's data change.

The side of a row is its assignment: `TRAIN`, `TEST` or `UNUSED`. A split record has an entry for
every row that a run has seen: the present rows in their order, and then the removed rows. Applying
a record to the data from which it was made changes nothing.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from dataclasses import replace
from hashlib import file_digest
from os.path import isfile
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from fedlocal.data.dataset import Dataset, Ties
from fedlocal.data.hf_columns import is_hf_dataset
from fedlocal.data.lazy.examples import (
    BatchRequest,
    DatasetGenerators,
    LazyExamples,
    find_example_file,
    open_lazy_dataset,
)
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.prefetch import Prefetcher
from fedlocal.data.lazy.stream import PairBatch, Stream
from fedlocal.data.lazy.structures import hash_nested_values, is_flat_xy_pair
from fedlocal.data.loaders.nodes.node_dataset import FolderDataset, FunctionDataset
from fedlocal.data.loaders.nodes.site_function import read_example_as_batch, split_into_blocks
from fedlocal.data.windows.lazy_windows import select_rows_keeping_lazy
from fedlocal.utils.arrays import IntArray

# Digests of a row's inputs, its target, its group's name and its file's path, or 0 for none; and
# whether the row is in the site's own test set.
ROW_KEY_FIELDS = [
    ("inputs", "<i8"),
    ("target", "<i8"),
    ("group", "<i8"),
    ("file", "<i8"),
    ("in_test", "?"),
]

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


def compute_row_fingerprints(data: Dataset) -> NDArray[Any]:
    """Hash each of a site's examples, so that it can be recognized after the data are edited.

    Returns:
        A structured array with one entry per training example, then per test example. It has hashes
        of the "inputs", "target", "group" name and "file" path (0 if absent), and a flag "in_test".
    """
    sets = [(data.x_train, data.y_train)]
    if data.x_test is not None and data.y_test is not None:
        sets.append((data.x_test, data.y_test))
    keys = np.zeros(sum(len(x) for x, _ in sets), ROW_KEY_FIELDS)
    count = len(data.x_train)
    keys["in_test"][count:] = True
    keys["target"] = [key for _, y in sets for key in _digest_rows(y)]
    if files := _list_example_files(data):
        keys["file"] = [_hash_to_int(ascii(file)) for file in files]
        keys["inputs"] = [*map(_digest_file, files)]
    else:
        # Tensors that were loaded with random transforms depend on the order of reading.
        originals = data.sets if isinstance(data, FunctionDataset) else ()
        rereads = bool(originals) and (data.origin.is_random or data.origin.is_redrawn)
        parts = (
            _hash_each_input(x, originals[at] if rereads else None)
            for at, (x, _) in enumerate(sets)
        )
        keys["inputs"] = [key for part in parts for key in part]
    if data.ties is not None and data.ties.names is not None:
        keys["group"][:count] = [
            _hash_to_int(ascii(name)) if name else 0 for name in data.ties.names
        ]
    return keys


def _list_example_files(data: Dataset) -> Sequence[str]:
    """Return the file path of each of a site's training examples, then of each test example.

    The result is empty unless every example is stored in a file of its own, as in an image folder.
    """
    if isinstance(data, FolderDataset):
        return data.files
    if not isinstance(data, FunctionDataset):
        return ()
    files = [find_example_file(one, row) or "" for one in data.sets for row in range(len(one))]
    return files if len({*files}) == len(files) and all(map(isfile, files)) else ()


def _hash_each_input(x: Tensor, dataset_to_reread: Any) -> Iterable[int]:
    """Return an integer hash of each example in the inputs `x`, independent of its position.

    Examples with random transforms are therefore reread with one constant seed. `dataset_to_reread`
    is the dataset to reread if an in-memory `x` was loaded with such transforms, and None
    otherwise.
    """
    if isinstance(x, StreamedInputs):
        requests = [*map(_InputDigestRequest, split_into_blocks(x.rows))]
        return np.concatenate([*x.stream.prefetcher.iterate(requests)])
    if dataset_to_reread is None:
        return _digest_rows(x)
    rows = np.arange(len(x))
    examples = LazyExamples([open_lazy_dataset(dataset_to_reread, "the site's data")])
    with examples.locate_examples(BatchRequest(rows, np.zeros_like(rows))) as places:
        return [_hash_example_input(source.read_item(row, seed)) for source, row, seed in places]


class _InputDigestRequest(BatchRequest):
    """A task for data-loading workers that returns a hash of each example's input, not a batch.

    Random transforms get the seed 0, so an example keeps its hash if the dataset is reordered.
    """

    def read_from(self, examples: LazyExamples) -> list[int]:
        return [
            _hash_example_input(read_example_as_batch(examples, row, seed=0)) for row in self.rows
        ]


def _hash_example_input(example: Any) -> int:
    """Hash the input of an (x, y) pair, or the whole example if it has another structure."""
    is_pair = isinstance(example, PairBatch) or is_flat_xy_pair(example)
    return _hash_to_int(example[0] if is_pair else example)


def _digest_rows(values: Tensor) -> Iterator[int]:
    """Yield a digest of the raw bytes of each row of a tensor."""
    for rows in split_into_blocks(np.arange(len(values))):
        raw = values[rows].detach().cpu().reshape(-1).view(torch.uint8).numpy()
        yield from map(_hash_to_int, raw.reshape(len(rows), -1))


def _digest_file(path: str) -> int:
    """Hash a file's content, or its path if the file cannot be read."""
    try:
        with open(path, "rb") as file:
            return _hash_to_int(file_digest(file, "sha256").digest())
    except OSError:
        # The run reports a streamed file when a batch needs it.
        return _hash_to_int(ascii(path))


def _hash_to_int(value: Any) -> int:
    """Hash a value to a 60-bit integer."""
    return int(hash_nested_values(value)[:15], 16)


class UnknownSides(Exception):
    """Raised when a run's train/test split cannot be carried over to a site's edited data.

    The message is a fixed cause that quotes no private data, such as "unrecognized" (too few rows
    match earlier ones) or "mixed group" (related rows are in both sets).
    """


def create_split_record(row_hashes: NDArray[Any], assignments: IntArray) -> NDArray[Any]:
    """Build the record from which a site restores its train/test split after its data change.

    It has the fields of `row_hashes`, each row's assignment ("side"), and "is_present" set to True.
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
    """Return the index in `split_record` of each of a site's current rows; -1 for a new row.

    Exact matches come first, then matches on fewer fields, such as only the inputs or the file
    path. Duplicate rows are matched one to one, in order.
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
    `record_indices` is the result of `_match_rows_to_record`.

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


def apply_split_assignment(data: Dataset, assignment: IntArray) -> Dataset:
    """Return a site's dataset with each row moved to its assigned training or test set.

    This restores a run's earlier split after the site's data have changed. `assignment` holds
    `TRAIN`, `TEST` or `UNUSED` (dropped) for each current training row, then for each test row.

    Raises:
        UnknownSides: A row would have to move between sets that are read in different ways.
    """
    x_train, y_train = _select_split(data, assignment, TRAIN)
    x_test, y_test = _select_split(data, assignment, TEST)
    return replace(
        data,
        x_train=x_train,
        y_train=y_train,
        x_test=x_test,
        y_test=y_test,
        client_ids=None,
        client_names=None,
        test_client_ids=None,
        # Without a test set, one group keeps the run from drawing another hold-out.
        ties=None if len(x_test) else Ties(np.zeros(len(x_train), np.int64)),
    )


def _select_split(data: Dataset, assignment: IntArray, split: int) -> tuple[Tensor, Tensor]:
    """Return the inputs and targets of all rows that are assigned to `split`, `TRAIN` or `TEST`.

    `assignment` has the new split of each current training row of `data`, then of each test row.
    """
    masks = np.split(assignment == split, [len(data.x_train)])
    sets = [(data.x_train, data.y_train)]
    if data.x_test is not None and data.y_test is not None:
        sets.append((data.x_test, data.y_test))
        if split == TEST:
            sets.reverse()
            masks.reverse()
    x, y = sets[0]
    if masks[1].any():
        # A moved file would keep the transforms of its old dataset, such as augmentation. Other
        # examples need no check, since they are identified by their transformed values.
        if isinstance(data, FunctionDataset) and _list_example_files(data):
            if _unwrap_subsets(data.sets[0]) is not _unwrap_subsets(data.sets[1]):
                raise UnknownSides(IMMOVABLE)
        x = _concat_train_test_inputs(x, sets[1][0])
        y = torch.cat([y, sets[1][1]])
    rows = np.flatnonzero(np.concatenate(masks))
    return select_rows_keeping_lazy(x, rows), select_rows_keeping_lazy(y, rows)


def _unwrap_subsets(dataset: Any) -> Any:
    """Return the underlying dataset of possibly nested `Subset`s."""
    return _unwrap_subsets(dataset.dataset) if isinstance(dataset, Subset) else dataset


def _concat_train_test_inputs(x: Tensor, other: Tensor) -> Tensor:
    """Concatenate a site's training and test inputs, so that rows can move between the two sets.

    Inputs that are read on demand stay lazy.

    Raises:
        UnknownSides: The two tensors differ in example shape, or are read in incompatible ways.
    """
    if type(x) is not type(other) or x.shape[1:] != other.shape[1:]:
        raise UnknownSides(IMMOVABLE)
    if not (isinstance(x, StreamedInputs) and isinstance(other, StreamedInputs)):
        return torch.cat([x, other])
    rows = np.concatenate([x.rows, len(x.stream.targets) + other.rows])
    return x.create(_concat_streams(x.stream, other.stream), rows, x)


def _concat_streams(stream: Stream, other: Stream) -> Stream:
    """Concatenate two lazily read datasets, keeping the first one's collation and loader settings.

    Raises:
        UnknownSides: The first uses weighted sampling, or either is a Hugging Face dataset.
    """
    sets = [*stream.examples.sets, *other.examples.sets]
    has_weights = sets[0].options is not None and sets[0].options.weights is not None
    if has_weights or any(is_hf_dataset(one.items) for one in sets):
        raise UnknownSides(IMMOVABLE)
    generators = {id(each): each for one in sets for each in one.generators.generators}
    items = ConcatDataset[Any]([one.items for one in sets])
    source = replace(sets[0], items=items, generators=DatasetGenerators([*generators.values()]))
    joined = copy(stream)
    Stream.__init__(joined, Prefetcher(LazyExamples([source]), stream.prefetcher.workers))
    joined.targets = torch.cat([stream.targets, other.targets])
    joined.digest = stream.digest + other.digest
    # No file counts as repaired after a change, so the stamps of single rows are not needed.
    joined.row_digests = None
    return joined
