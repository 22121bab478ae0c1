"""Read batches from loaded, streamed or collated examples, and cut a set for its evaluation."""

import operator
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, default_collate

from fedlocal.data.lazy.examples import BatchRequest, LazyExamples
from fedlocal.data.lazy.inputs import CollatedInputs, StreamedInputs
from fedlocal.data.lazy.structures import move_and_cast_batch
from fedlocal.data.pixels import Scale
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.transfers import copy_to_device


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
        rows = np.concatenate([np.zeros(0, np.int64), *(request.rows for request in requests)])
        all_ids = copy_to_device(torch.from_numpy(rows), self.x.device)
        for ids in all_ids.split_with_sizes([len(request.rows) for request in requests]):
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
            self._reader = _create_item_reader(self._examples.source, self._examples.rows)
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
        return [rows[start : start + batch_size] for start in range(0, len(rows), batch_size)]
    examples = x.stream.examples
    dataset_indices = examples.find_dataset_indices(x.rows[rows])
    starts = [0, *np.flatnonzero(np.diff(dataset_indices)) + 1]
    batches = []
    for index, part in zip(dataset_indices[starts], np.split(rows, starts[1:]), strict=True):
        options = examples.sets[index].options
        size = options.batch_size if options else batch_size
        batches += [part[start : start + size] for start in range(0, len(part), size)]
    return batches


def needs_per_dataset_batches(x: Tensor) -> bool:
    """Return whether batches of `x` must not mix examples of the datasets concatenated in it.

    This holds for lazily read inputs that come from `DataLoader`s or go through a `collate_fn`,
    since each dataset may have its own batch size and collation.
    """
    if isinstance(x, CollatedInputs):
        return True
    return isinstance(x, StreamedInputs) and bool(x.stream.examples.loaders)


class ItemReader(ABC):
    """Base class for reading a run's examples one by one on the CPU, to feed a `DataLoader`.

    A reader holds no GPU tensors or worker processes, so the loader's workers can safely fork it.
    """

    @abstractmethod
    def read(self, request: BatchRequest) -> list[Any]:
        """Return the examples at the requested positions."""

    def collate(self, items: list[Any], seed: int) -> Any:
        """Collate examples into a batch; `seed` fixes any randomness in a user's `collate_fn`."""
        return default_collate(items)


def _create_item_reader(source: Source, rows: IntArray) -> ItemReader:
    """Create a CPU reader of the examples at `rows` that suits the way the inputs are stored."""
    x = source.x
    scale = source.scale and Scale(source.scale.mean.cpu(), source.scale.std.cpu())
    if not isinstance(x, StreamedInputs):
        return _LoadedPairReader(x, source.y, scale, rows)
    if (was_taken := x.stream.prefetcher.was_taken) is not None:
        # Other processes may read any of them.
        was_taken[x.rows[rows]] = True
    if isinstance(x, CollatedInputs):
        return _RawItemReader(x, rows)
    return _StreamedPairReader(x, source.y, scale, rows)


class _LoadedPairReader(ItemReader):
    """Reads (x, y) examples from tensors in memory."""

    def __init__(self, x: Tensor, y: Tensor, scale: Scale | None, rows: IntArray) -> None:
        self._ids = torch.tensor(rows, device="cpu")
        if not x.is_cpu:
            ids = self._ids.to(x.device)
            x = x[ids].cpu()
            y = y[ids].cpu()
            self._ids = torch.arange(len(rows), device="cpu")
        self._x = x
        self._y = y
        self._scale = scale

    def read(self, request: BatchRequest) -> list[Any]:
        ids = self._ids[request.rows]
        return _unbatch_pairs(self._x[ids], self._y[ids], self._scale)


class _StreamedPairReader(ItemReader):
    """Reads (x, y) examples on demand from a streamed dataset."""

    def __init__(self, x: StreamedInputs, y: Tensor, scale: Scale | None, rows: IntArray) -> None:
        self._examples = x.stream.examples
        self._has_labels = x.stream.has_labels
        self._rows = x.rows[rows]
        self._dtype = x.dtype
        self._y = y[torch.tensor(rows, device=y.device)].cpu()
        self._scale = scale

    def read(self, request: BatchRequest) -> list[Any]:
        batch = request._replace(rows=self._rows[request.rows]).read_from(self._examples)
        y = self._y[request.rows]
        if not self._has_labels:
            y = batch.y.to(y).view(y.shape)
        return _unbatch_pairs(batch.x.to(self._dtype), y, self._scale)


class _RawItemReader(ItemReader):
    """Reads examples of any structure, exactly as the user's `Dataset` returns them."""

    def __init__(self, x: CollatedInputs, rows: IntArray) -> None:
        self._examples = x.stream.examples
        self._rows = x.rows[rows]
        self._like = torch.empty(0, dtype=x.dtype, device="cpu")

    def read(self, request: BatchRequest) -> list[Any]:
        request = request._replace(rows=self._rows[request.rows])
        with self._examples.locate_examples(request) as locations:
            return [dataset.read_item(row, seed) for dataset, row, seed in locations]

    def collate(self, items: list[Any], seed: int) -> Any:
        with (
            self._examples.locate_examples(BatchRequest(self._rows[:1])) as locations,
            use_global_seed(seed),
        ):
            dataset, row, _ = locations[0]
            # The function may be called twice, and may remove entries of its examples.
            batch = dataset.read_and_collate(lambda: [*map(copy, items)], row)
        return move_and_cast_batch(batch, self._like)


def _unbatch_pairs(x: Tensor, y: Tensor, normalization: Scale | None) -> list[Any]:
    """Split a batch into (x, y) examples; `normalization`, if given, normalizes uint8 images."""
    return [*zip(x if normalization is None else normalization.normalize(x), y, strict=True)]
