"""Inspect a sample of a dataset's examples: their structure, and whether their reads repeat."""

from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass
from functools import lru_cache
from math import prod
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from fedlocal.data.lazy.examples import (
    BatchRequest,
    LazyDataset,
    LazyExamples,
)
from fedlocal.data.lazy.structures import (
    hash_nested_values,
    is_array,
    is_flat_xy_pair,
    iterate_leaf_values,
)
from fedlocal.utils.arrays import IntArray

# Number of evenly spaced examples that are checked and hashed when sets are opened.
SAMPLE_SIZE = 16
# The numbers in the examples that `remember_recent_reads` keeps, and the least and most examples.
_REMEMBERED_NUMBERS, _REMEMBERED_EXAMPLES = 1 << 26, (32, 1 << 14)
# Types of inputs and targets that streamed pairs keep.
_PRESERVED_DTYPES = ("float32", "float64", "int64", "int")
UNREPEATABLE_MESSAGE = (
    "{} differs between two reads with the same seed, so no other run or resume repeats these"
    " numbers; do not change stored rows, and draw from the global generator of Python, NumPy or"
    " PyTorch, or from a generator that is an attribute of the Dataset or the collate_fn"
)
OVERWRITTEN_MESSAGE = (
    "reading {} changes its stored values in place, so each further read gives other data; let"
    " __getitem__ and the transforms work on a copy"
)
ACCUMULATING_MESSAGE = (
    "{} depends on how it was read before, as when a random transform changes stored values in"
    " place. Such changes accumulate over the whole run, also in workers; let __getitem__, the"
    " transforms and the collate_fn work on a copy"
)


class ExampleMetadata(NamedTuple):
    """The shapes, label and reproducibility of one example.

    Attributes:
        name: The example's name in messages.
        shapes: The shapes of its arrays.
        label: The last entry of a tuple, if that is one number; otherwise None.
        is_pair: Whether the example is a plain pair (x, y).
        is_converted: Whether streaming the pair would convert x or y, for example from float16, so
            that its batches would differ from those of a `DataLoader`.
        is_random: Whether another read may change the example. Only a `ReproducibilityProbe` sets
            this field and `fault`.
        fault: Template of a message that says why repeated reads of the example differ, or "".
    """

    name: str
    shapes: tuple[Any, ...]
    label: float | None
    is_pair: bool
    is_converted: bool
    is_random: bool = False
    fault: str = ""


class MetadataRequest(BatchRequest):
    """A data-loading request that returns each example's shapes and label instead of a batch."""

    def read_from(self, examples: LazyExamples) -> list[ExampleMetadata]:
        with examples.locate_examples(self) as places:
            return [self._read_metadata(*place) for place in places]

    def _read_metadata(self, source: LazyDataset, row: int, seed: int) -> ExampleMetadata:
        return _extract_example_metadata(source.read_item(row, seed), source.describe_item(row))


class ReproducibilityProbe(MetadataRequest):
    """A data-loading request that tests whether a dataset's examples can be read reproducibly.

    Each example is read twice with one seed, then with another seed, and then with the first again.
    The returned metadata tell whether it has random transforms, ignores the seed, or is modified in
    place by being read.
    """

    def _read_metadata(self, source: LazyDataset, row: int, seed: int) -> ExampleMetadata:
        item = source.read_item(row, seed)
        example = _extract_example_metadata(item, source.describe_item(row))
        first = hash_nested_values(item)
        if hash_nested_values(source.read_item(row, seed)) != first:
            if hash_nested_values(item) != first:
                return example._replace(fault=OVERWRITTEN_MESSAGE)
            return example._replace(is_random=True, fault=UNREPEATABLE_MESSAGE)
        if hash_nested_values(source.read_item(row, seed ^ 1)) == first:
            return example
        # An in-place cutout is idempotent under one seed, but another seed's erasure persists.
        is_restored = hash_nested_values(source.read_item(row, seed)) == first
        return example._replace(is_random=True, fault="" if is_restored else ACCUMULATING_MESSAGE)


@dataclass(eq=False)
class _RememberedDataset(LazyDataset):
    """A dataset whose examples come from `recall`, given the dataset, the index and the seed."""

    recall: Callable[[LazyDataset, int, int], Any] = LazyDataset.read_item

    def read_item(self, index: int, seed: int) -> Any:
        # A `collate_fn` may remove entries of its examples.
        return copy(self.recall(self, index, seed))


def remember_recent_reads(
    examples: LazyExamples, sample: Sequence[ExampleMetadata]
) -> LazyExamples:
    """Let examples that ignore their seed repeat, while one step or check reads them again."""
    numbers = max(sum(map(prod, one.shapes)) for one in sample)
    size = int(np.clip(_REMEMBERED_NUMBERS // max(1, numbers), *_REMEMBERED_EXAMPLES))
    recall = lru_cache(size)(LazyDataset.read_item)
    return LazyExamples([_RememberedDataset(**vars(one), recall=recall) for one in examples.sets])


def select_spaced_rows(num_examples: int, max_rows: int = SAMPLE_SIZE) -> IntArray:
    """Return up to `max_rows` evenly spaced indices into a dataset of `num_examples` examples."""
    return np.unique(np.linspace(0, num_examples - 1, max_rows).astype(np.int64))


def _extract_example_metadata(item: Any, example_name: str) -> ExampleMetadata:
    """Return the shapes, scalar label and structure of a dataset item."""
    shapes = tuple([*one.shape] for one in iterate_leaf_values(item) if is_array(one) and one.ndim)
    last = item[-1] if isinstance(item, tuple | list) and len(item) > 1 else None
    label = np.asarray(last.tolist() if isinstance(last, Tensor) and not last.ndim else None)
    if isinstance(last, int | float | np.generic | np.ndarray):
        label = np.asarray(last)
    is_label = label.ndim == 0 and label.dtype.kind in "biuf"
    is_pair = is_flat_xy_pair(item) and not any(isinstance(part, str) for part in item)
    kinds = {str(getattr(part, "dtype", type(part).__name__)) for part in item} if is_pair else ()
    is_converted = any(kind.removeprefix("torch.") not in _PRESERVED_DTYPES for kind in kinds)
    return ExampleMetadata(
        example_name, shapes, label.item() if is_label else None, is_pair, is_converted
    )
