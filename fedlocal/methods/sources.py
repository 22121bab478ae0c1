"""The examples of a `fedlocal.Method`'s run: tensors on the device, or lazily read sets."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.lazy.examples import LazyExamples, Request, map_arrays
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.prefetch import Prefetcher
from fedlocal.data.pixels import Scale
from fedlocal.utils.arrays import IntArray


@dataclass(frozen=True, eq=False)
class TensorSource:
    """Inputs x [n, ...] and targets y [n, ...] on the device; `scale` normalizes byte images."""

    x: Tensor
    y: Tensor
    scale: Scale | None = None

    def iterate(self, requests: Sequence[Request]) -> Iterator[Any]:
        """Yield the batch (x, y) of each request."""
        streamed = self.x.iterate(requests) if isinstance(self.x, StreamedInputs) else None
        for request in requests:
            ids = torch.tensor(request.rows, device=self.x.device)
            x, read = (self.x[ids], None) if streamed is None else next(streamed)
            y = self.y[ids]
            y = y if read is None else read.to(y).view(y.shape)
            yield x if self.scale is None else self.scale.numbers(x), y

    def split(self, rows: IntArray, size: int) -> list[IntArray]:
        """Cut examples into consecutive batches."""
        return _cut(rows, size)


@dataclass(frozen=True, eq=False)
class LazySource:
    """Lazy examples, whose batches move to the device and dtype of `like`."""

    prefetcher: Prefetcher
    like: Tensor

    @property
    def examples(self) -> LazyExamples:
        """The sets."""
        return self.prefetcher.examples

    def iterate(self, requests: Sequence[Request]) -> Iterator[Any]:
        """Yield the batch of each request."""
        return (map_arrays(self._place, batch) for batch in self.prefetcher.iterate(requests))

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

    def __init__(self, examples: ExampleSet, size: int) -> None:
        self._source = examples.source
        self._batches = examples.source.split(examples.rows, size)

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        return self._source.iterate([*map(Request, self._batches)])


def _cut(rows: IntArray, size: int) -> list[IntArray]:
    return [rows[start : start + size] for start in range(0, len(rows), size)]
