"""The examples of a `fedlocal.Method`'s run: tensors on the device, or lazily read sets."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.lazy_examples import LazyExamples, map_arrays
from fedlocal.data.pixels import Scale
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.rng import Purpose, client_keys


@dataclass(frozen=True, eq=False)
class TensorSource:
    """Inputs x [n, ...] and targets y [n, ...] on the device; `scale` normalizes byte images."""

    x: Tensor
    y: Tensor
    scale: Scale | None = None

    def read(self, rows: IntArray, seeds: IntArray) -> Any:
        """Return the batch (x, y) of these examples; tensors need no seeds."""
        ids = torch.tensor(rows, device=self.x.device)
        return self.x[ids] if self.scale is None else self.scale.numbers(self.x[ids]), self.y[ids]

    def split(self, rows: IntArray, size: int) -> list[IntArray]:
        """Cut examples into consecutive batches."""
        return _cut(rows, size)


@dataclass(frozen=True, eq=False)
class LazySource:
    """Lazy examples, whose batches move to the device and dtype of `like`."""

    examples: LazyExamples
    like: Tensor

    def read(self, rows: IntArray, seeds: IntArray) -> Any:
        """Return the batch of these examples [b]; `seeds` [b] fix their random transforms."""
        return map_arrays(self._place, self.examples.read(rows, seeds))

    def split(self, rows: IntArray, size: int) -> list[IntArray]:
        """Cut sorted examples into batches, each from one set; a loader keeps its batch size."""
        owners, starts = np.unique(self.examples.find_sets(rows), return_index=True)
        return [
            batch
            for owner, part in zip(owners.tolist(), np.split(rows, starts[1:]), strict=True)
            for batch in _cut(part, self.examples.sets[owner].batch_size or size)
        ]

    def _place(self, value: Any) -> Any:
        if isinstance(value, Tensor) and value.is_floating_point():
            return value.to(self.like)
        # Batches of other libraries, such as a tokenizer's, move themselves.
        return value.to(self.like.device) if hasattr(value, "to") else value


Source = TensorSource | LazySource


@dataclass(frozen=True, eq=False)
class ExampleSet:
    """Some examples of a source, on which a model is evaluated."""

    source: Source
    rows: IntArray


class OrderedBatches:
    """The batches of a set in order, with the same random transforms in every pass."""

    def __init__(self, examples: ExampleSet, size: int, seed: int) -> None:
        self._source, self._seed = examples.source, seed
        self._batches = examples.source.split(examples.rows, size)

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        for rows in self._batches:
            keys = client_keys(self._seed, Purpose.EVALUATION, rows, 0)
            yield self._source.read(rows, as_seeds(keys))


def as_seeds(keys: Any) -> IntArray:
    """Convert 64-bit keys to seeds for the global generators."""
    return (keys.view(np.uint64) >> np.uint64(32)).astype(np.int64)


def _cut(rows: IntArray, size: int) -> list[IntArray]:
    return [rows[start : start + size] for start in range(0, len(rows), size)]
