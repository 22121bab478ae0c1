"""Rebuild a site's training and test sets from a train/test assignment of each row."""

from copy import copy
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from fedlocal.data.dataset import Dataset
from fedlocal.data.hf_columns import is_hf_dataset
from fedlocal.data.lazy.examples import LazyExamples
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.own_generators import DatasetGenerators
from fedlocal.data.lazy.prefetch import Prefetcher
from fedlocal.data.lazy.stream import Stream
from fedlocal.data.loaders.nodes.node_dataset import FunctionDataset
from fedlocal.data.loaders.nodes.row_keys import list_example_files
from fedlocal.data.loaders.nodes.row_sides import IMMOVABLE, TEST, TRAIN, UnknownSides
from fedlocal.data.split_constraints import Ties
from fedlocal.data.windows.lazy_windows import select_rows_keeping_lazy
from fedlocal.utils.arrays import IntArray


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
        _check_files_can_change_split(data)
        x = _concat_train_test_inputs(x, sets[1][0])
        y = torch.cat([y, sets[1][1]])
    rows = np.flatnonzero(np.concatenate(masks))
    return select_rows_keeping_lazy(x, rows), select_rows_keeping_lazy(y, rows)


def _check_files_can_change_split(data: Dataset) -> None:
    """Check that example files can move between a site's training set and test set.

    A moved file would keep the transforms of its old dataset, such as training augmentation.
    Examples that are not files need no check, since they are identified by their transformed
    values.

    Raises:
        UnknownSides: A site's data function has returned file-based training and test sets that are
            not subsets of one dataset, so their transforms may differ.
    """
    if isinstance(data, FunctionDataset) and list_example_files(data):
        if _unwrap_subsets(data.sets[0]) is not _unwrap_subsets(data.sets[1]):
            raise UnknownSides(IMMOVABLE)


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
