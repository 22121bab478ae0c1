"""Read batches from `Dataset`s and `DataLoader`s when they are needed, in any structure."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    default_collate,
)

from fedlocal.data.lazy.own_generators import find_generators, seed_generators
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.global_rng import seed_globals, set_global_seeds
from fedlocal.vectors.rng import Purpose, client_keys, generator


class Request(NamedTuple):
    """The examples of a batch [b], and the seeds of their random transforms [b].

    Without seeds, each example gets its fixed transforms, which are the same in every run.
    """

    rows: IntArray
    seeds: IntArray | None = None


def draw_transform_seeds(
    seed: int, client: int, round_index: int, batches: IntArray, skip: int = 0
) -> IntArray:
    """Return a seed for each position in the batches [steps, b] of a client's round."""
    rng = generator(seed, Purpose.TRANSFORMS, client, round_index, skip)
    return _as_seeds(rng.bit_generator.random_raw(batches.shape))


def _as_seeds(keys: Any) -> IntArray:
    """Convert 64-bit keys to seeds for the global generators."""
    return (keys >> np.uint64(32)).astype(np.int64)


@dataclass(frozen=True, eq=False)
class LazySet:
    """One set of examples that stay with their owner.

    Attributes:
        name: The set's name in messages.
        items: The examples, by index.
        collate: Joins a list of examples into a batch.
        batch_size: The batch size of the set's `DataLoader`; None if it has none.
        workers: The number of workers of that `DataLoader`.
        generators: The random generators that the set holds.
    """

    name: str
    items: Any
    collate: Callable[[list[Any]], Any] = default_collate
    batch_size: int | None = None
    workers: int = 0
    generators: Sequence[Any] = ()

    def read_item(self, index: int) -> Any:
        """Return an example; the set's generators follow the seed of torch's global one."""
        if self.generators:
            seed_generators(self.generators, torch.initial_seed())
        return self.items[index]


@dataclass(frozen=True, eq=False)
class LazyExamples:
    """Several sets, whose examples are numbered consecutively."""

    sets: Sequence[LazySet]

    @cached_property
    def starts(self) -> IntArray:
        """The number of each set's first example, followed by the total, [sets + 1]."""
        return np.cumsum([0, *(len(one.items) for one in self.sets)])

    def find_sets(self, rows: IntArray) -> IntArray:
        """Return the index of each example's set."""
        return np.searchsorted(self.starts, rows, side="right") - 1

    def read(self, request: Request) -> Any:
        """Return a batch of examples from one set."""
        rows, seeds = request
        if seeds is None:
            seeds = _as_seeds(client_keys(0, Purpose.EVALUATION, rows, 0))
        index = int(self.find_sets(rows[:1])[0])
        source, items = self.sets[index], []
        with seed_globals(0):
            for row, seed in zip((rows - self.starts[index]).tolist(), seeds.tolist(), strict=True):
                set_global_seeds(seed)
                items.append(source.read_item(row))
            try:
                return source.collate(items)
            except (RuntimeError, TypeError) as error:
                if source.collate is not default_collate:
                    raise
                raise ValueError(
                    f"the examples of {source.name} cannot be stacked: {error}; pass a DataLoader"
                    " whose collate_fn joins them"
                ) from None


def open_set(given: Any, name: str) -> LazySet:
    """Return a `DataLoader`, a map-style `Dataset`, a list of examples or arrays as a lazy set.

    Raises:
        ValueError: The examples cannot be read by index, or there are none.
    """
    if isinstance(given, DataLoader):
        found = _open_loader(given, name)
    else:
        is_arrays = isinstance(given, tuple) or (isinstance(given, list) and _is_pair(given))
        found = LazySet(name, _Rows(given, name) if is_arrays else given)
    _check_indexed(found.items, name)
    if len(found.items) == 0:
        raise ValueError(f"{name} has no examples; at least 1 is needed")
    return replace(found, generators=find_generators(found.items))


def is_plain_pair(value: Any) -> bool:
    """Return whether a set or an example is (x, y), where neither holds several arrays."""
    return (
        isinstance(value, tuple | list) and len(value) == 2 and not any(map(_is_structure, value))
    )


def map_arrays(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply a function to everything that nested dicts, lists and tuples hold."""
    if isinstance(value, dict):
        return {key: map_arrays(function, part) for key, part in value.items()}
    if not isinstance(value, tuple | list) or hasattr(value, "to"):
        return function(value)
    parts = [map_arrays(function, part) for part in value]
    return type(value)(*parts) if hasattr(value, "_fields") else type(value)(parts)


def _is_structure(value: Any) -> bool:
    is_sequence = isinstance(value, tuple | list)
    return isinstance(value, Mapping) or (is_sequence and any(map(_is_array, value)))


def _is_array(value: Any) -> bool:
    return isinstance(value, Tensor | np.ndarray)


def _is_pair(given: list[Any]) -> bool:
    return len(given) == 2 and all(map(_is_array, given))


def _check_indexed(items: Any, name: str) -> None:
    is_indexed = hasattr(items, "__len__") and hasattr(items, "__getitem__")
    if not is_indexed or isinstance(items, IterableDataset | Mapping | str):
        raise ValueError(
            f"{name} is a {type(items).__name__}, whose examples cannot be read by index; pass a"
            " tuple of tensors, or a Dataset with __len__ and __getitem__, or a DataLoader of one"
        )


def _open_loader(loader: DataLoader[Any], name: str) -> LazySet:
    """Return a loader's examples, collation and batch size; the run draws the batches itself."""
    items: Any = loader.dataset
    _check_indexed(items, name)
    sampler = loader.sampler
    if type(sampler) is SubsetRandomSampler:
        items = Subset(items, [int(index) for index in sampler.indices])
    is_shuffle = (
        type(sampler) is RandomSampler and not sampler.replacement and len(sampler) == len(items)
    )
    is_complete = type(sampler) is SequentialSampler or is_shuffle
    if loader.batch_size is None or not (is_complete or type(sampler) is SubsetRandomSampler):
        which = "no batch_size" if loader.batch_size is None else f"a {type(sampler).__name__}"
        raise ValueError(
            f"{name} is a DataLoader with {which}, but a run draws uniform batches itself; give the"
            " loader a batch_size and no sampler, and choose its examples with a Subset"
        )
    return LazySet(name, items, loader.collate_fn, loader.batch_size, loader.num_workers)


class _Rows:
    """The examples of nested arrays, each of which is [n, ...]."""

    def __init__(self, arrays: Any, name: str) -> None:
        lengths = set[int | None]()
        map_arrays(lambda one: lengths.add(len(one) if np.ndim(one) else None), arrays)
        if len(lengths) != 1 or (length := lengths.pop()) is None:
            raise ValueError(f"{name} must hold arrays of one length, with a row for each example")
        self._arrays, self._length = map_arrays(torch.as_tensor, arrays), length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, row: int) -> Any:
        return map_arrays(lambda array: array[row], self._arrays)
