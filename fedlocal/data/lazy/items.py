"""Read single examples of a run on the CPU, for a `DataLoader` that other code builds."""

from abc import ABC, abstractmethod
from copy import copy
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import default_collate

from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.lazy.examples import BatchRequest
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.structures import move_and_cast_batch
from fedlocal.data.pixels import Scale
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.global_rng import use_global_seed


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


def create_item_reader(
    x: Tensor, y: Tensor, normalization: Scale | None, rows: IntArray
) -> ItemReader:
    """Create a CPU reader of single examples that suits the way the inputs `x` are stored.

    Args:
        x: All inputs: an in-memory tensor, or a lazy one that reads examples on demand.
        y: All targets.
        normalization: Normalization of uint8 images; None for other inputs.
        rows: Indices of the examples that the reader serves.
    """
    normalization = normalization and Scale(normalization.mean.cpu(), normalization.std.cpu())
    if not isinstance(x, StreamedInputs):
        return _LoadedPairReader(x, y, normalization, rows)
    if (was_taken := x.stream.prefetcher.was_taken) is not None:
        # Other processes may read any of them.
        was_taken[x.rows[rows]] = True
    if isinstance(x, CollatedInputs):
        return _RawItemReader(x, rows)
    return _StreamedPairReader(x, y, normalization, rows)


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
        with self._examples.locate_examples(
            request._replace(rows=self._rows[request.rows])
        ) as locations:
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
