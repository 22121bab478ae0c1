"""Read batches from loaded, streamed or collated examples, and cut a set for its evaluation."""

import operator
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.lazy.examples import BatchRequest, LazyExamples
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.items import ItemReader, create_item_reader
from fedlocal.data.pixels import Scale
from fedlocal.utils.arrays import IntArray


@dataclass(frozen=True, eq=False)
class DataOrigin:
    """Records how a run's examples were read from the user's `Dataset`s and `DataLoader`s.

    Attributes:
        lazy: The lazily read datasets by role: "clients", "client_test", "validation" or "test".
        is_random: Whether the training examples have random transforms.
        is_redrawn: Whether loading consumed random numbers, so the loaded values depend on the
            seed.
        is_structured: Whether this is a deployment with `dataset.structured=true`, whose examples
            may have any structure (dicts, graphs, ...) that the server does not know.
        is_opened: Whether a data function has returned `Dataset`s or `DataLoader`s, and not arrays.
    """

    lazy: Mapping[str, LazyExamples] = field(default_factory=dict)
    is_random: bool = False
    is_redrawn: bool = False
    is_structured: bool = False
    is_opened: bool = False


@dataclass(frozen=True, eq=False)
class Source:
    """A dataset's inputs and targets, with methods that read batches on the run's device.

    The methods work alike for inputs that are in memory and for inputs that are read on demand.

    Attributes:
        x: Inputs, [n, ...].
        y: Targets, [n, ...].
        scale: Normalization of uint8 images; None for other inputs.
    """

    x: Tensor
    y: Tensor
    scale: Scale | None = None

    def iterate(self, requests: Sequence[BatchRequest]) -> Iterator[Any]:
        """Yield the batch of each request, which is (x, y) unless the examples are collated."""
        if isinstance(self.x, CollatedInputs):
            yield from self.x.iterate_batches(requests)
            return
        streamed = self.x.iterate_batches(requests) if isinstance(self.x, StreamedInputs) else None
        for request in requests:
            ids = torch.tensor(request.rows, device=self.x.device)
            x, streamed_y = (self.x[ids], None) if streamed is None else next(streamed)
            y = self.y[ids]
            y = y if streamed_y is None else streamed_y.to(y).view(y.shape)
            yield x if self.scale is None else self.scale.normalize(x), y

    def read(self, rows: IntArray) -> Any:
        """Read the examples at `rows` as one batch, with fixed seeds for random transforms."""
        return next(self.iterate([BatchRequest(rows)]))


@dataclass(frozen=True, eq=False)
class ExampleSet:
    """An evaluation set: the examples of `source` at the indices `rows`."""

    source: Source
    rows: IntArray


class ExampleDataset(Dataset[Any]):
    """Exposes an evaluation set as a map-style torch `Dataset` that returns CPU examples.

    Random transforms get a constant seed per example, so every read gives the same values.
    """

    def __init__(self, examples: ExampleSet) -> None:
        self._examples = examples
        self._count = len(examples.rows)
        self._reader: ItemReader | None = None

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> Any:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        positions = np.array([*map(operator.index, indices)], np.int64)
        return self._read_items(positions) if len(positions) else []

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_examples": None, "_reader": self.open_reader()}

    def collate_fn(self, items: list[Any]) -> Any:
        """Join examples into a batch on the CPU."""
        return self.open_reader().collate(items, 0)

    def open_reader(self) -> ItemReader:
        """Return the reader; the first call copies examples from a GPU, which a fork cannot do."""
        if self._reader is None:
            source = self._examples.source
            self._reader = create_item_reader(source.x, source.y, source.scale, self._examples.rows)
        return self._reader

    def _read_items(self, positions: IntArray) -> list[Any]:
        return self.open_reader().read(BatchRequest(positions))


class OrderedBatches:
    """An iterable of unshuffled evaluation batches, with the same random transforms in each pass.

    Attributes:
        sizes: The number of examples in each batch.
        dataset: The same examples as a map-style `Dataset`.
    """

    def __init__(self, examples: ExampleSet, size: int, is_rowwise: bool = True) -> None:
        self._source = examples.source
        self._rows = split_into_eval_batches(examples.source.x, examples.rows, size, is_rowwise)
        self.sizes = [*map(len, self._rows)]
        self.dataset = ExampleDataset(examples)

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[Any]:
        return self._source.iterate([*map(BatchRequest, self._rows)])


def split_into_eval_batches(
    x: Tensor, rows: IntArray, batch_size: int, is_batch_independent: bool = True
) -> list[IntArray]:
    """Split the example indices `rows` of the inputs `x` into evaluation batches.

    A `DataLoader` keeps its batch size. Other examples have batches of `batch_size`, or form one
    batch if the model's outputs depend on the rest of their batch (`is_batch_independent` is
    False). No batch mixes datasets that are collated separately.
    """
    batch_size = batch_size if is_batch_independent else max(1, len(rows))
    if not isinstance(x, StreamedInputs) or not len(rows) or not needs_per_dataset_batches(x):
        return _split_into_batches(rows, batch_size)
    examples = x.stream.examples
    dataset_indices = examples.find_dataset_indices(x.rows[rows])
    starts = [0, *np.flatnonzero(np.diff(dataset_indices)) + 1]
    loaders = (examples.sets[index].options for index in dataset_indices[starts])
    return [
        batch
        for options, part in zip(loaders, np.split(rows, starts[1:]), strict=True)
        for batch in _split_into_batches(part, options.batch_size if options else batch_size)
    ]


def needs_per_dataset_batches(x: Tensor) -> bool:
    """Return whether batches of `x` must not mix examples of the datasets concatenated in it.

    This holds for lazily read inputs that come from `DataLoader`s or go through a `collate_fn`,
    since each dataset may have its own batch size and collation.
    """
    if isinstance(x, CollatedInputs):
        return True
    return isinstance(x, StreamedInputs) and bool(x.stream.examples.loaders)


def _split_into_batches(rows: IntArray, size: int) -> list[IntArray]:
    """Split rows into consecutive batches of at most `size`."""
    return [rows[start : start + size] for start in range(0, len(rows), size)]
