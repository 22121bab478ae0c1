"""Examples of any structure, whose batches reach the model as their `collate_fn` returns them.

`CollatedInputs` stands where other data have their inputs, so partitions, splits, cohorts and
digests need no second code path. It holds only the numbers of the examples.
"""

from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import default_collate

from fedlocal.data.lazy.examples import BatchRequest, concat_labels_without_loading
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.prefetch import Prefetcher
from fedlocal.data.lazy.stream import (
    ExampleMetadata,
    MetadataRequest,
    Stream,
    select_spaced_rows,
    stack_labels_if_complete,
    warn_of_slow_target_scan,
)
from fedlocal.data.lazy.structures import (
    hash_nested_values,
    iterate_leaf_values,
    move_and_cast_batch,
)
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import HookError
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Number of batches of two examples that are hashed, and examples in a request for labels.
_NUM_HASHED_BATCHES = 8
_LABELS_PER_REQUEST = 256
# The name of the first example in the batch that this thread has read last.
LAST_READ_EXAMPLE = ContextVar("last_read", default="an unknown example")


class CollatedStream(Stream):
    """Reads batches of any structure (dicts, graphs, ...) on demand from a user's datasets.

    Batches stay as the `collate_fn` returns them. On construction, a few sample batches are read
    repeatedly to test their reproducibility. If the examples have no labels, `targets` holds zeros.

    Attributes:
        input_shape: The shape of an example in the first entry of a batch; () if it has none.
        is_repeatable: Whether two reads of the sample batches with the same seeds were equal.
        is_random: Whether those batches changed when read with other seeds.
        is_accumulating: Whether the change persisted under the original seeds, as it does when a
            transform modifies stored values in place.
        stacking_error: Why examples that look like pairs (x, y) cannot be stacked, or None. If the
            model fails on a batch, this error explains the cause better than the model's error.
    """

    stacking_error: ValueError | None = None

    def __init__(
        self,
        prefetcher: Prefetcher,
        sample: Sequence[ExampleMetadata],
        is_single: bool,
        has_forward: bool,
    ) -> None:
        """Probe the datasets, and read all examples for their labels unless these are listed.

        Args:
            prefetcher: Reads the sets.
            sample: Metadata of the examples that `select_spaced_rows` chooses.
            is_single: Whether the run has batches of one example, whose shapes may differ.
            has_forward: Whether a user's `forward` function reads the batches, so the last entry
                of an example need not be its target.

        Raises:
            ValueError: Some examples cannot be joined into a batch.
        """
        super().__init__(prefetcher)
        self._is_single = is_single
        self._has_warned = False
        count = int(self.examples.starts[-1])
        self._check_shapes(select_spaced_rows(count), sample, {})
        requests = [
            *map(
                self._request_with_neighbor, select_spaced_rows(count, _NUM_HASHED_BATCHES).tolist()
            )
        ]
        digests = []
        shapes = set[tuple[int, ...]]()
        reseeded_requests = [BatchRequest(rows, seeds=rows) for rows, _ in requests]
        for batch in prefetcher.iterate(requests * 2 + reseeded_requests):
            first = batch[0] if isinstance(batch, tuple | list) and batch else batch
            shapes.add(tuple(first.shape[1:]) if isinstance(first, Tensor) else ())
            digests.append(hash_nested_values(batch))
        self.input_shape = shapes.pop() if len(shapes) == 1 else ()
        digest, again, reseeded = map("".join, np.reshape(digests, (3, -1)))
        self.is_repeatable = digest == again
        self.is_random = digest != reseeded
        self.is_accumulating = False
        if self.is_repeatable and self.is_random:
            last = "".join(map(hash_nested_values, prefetcher.iterate(requests)))
            self.is_accumulating = last != digest
        labels = self._find_labels(sample, count, has_forward)
        self.has_labels = labels is not None
        self.targets = torch.zeros(count, dtype=torch.int64) if labels is None else labels
        hashed = digest, self.examples.starts, self.examples.digest_files_and_options()
        self.digest = hash_nested_values((hashed, self.targets))
        self.sample_digest = digest

    def iterate(self, requests: Sequence[BatchRequest]) -> Iterator[Any]:
        """Yield the batch of each request."""
        return map(self._check_batch, requests, self.prefetcher.iterate(requests), strict=False)

    def take_batch(self, request: BatchRequest) -> Any:
        """Return one batch, which the workers may have read ahead."""
        return self._check_batch(request, self.prefetcher.take_batch(*self.find_queue(request)))

    def _request_with_neighbor(self, row: int) -> BatchRequest:
        """Request an example with its neighbor, since some `collate_fn`s mix examples."""
        dataset_index = int(self.examples.find_dataset_indices(np.array([row]))[0])
        start, end = self.examples.starts[dataset_index : dataset_index + 2]
        size = 1 if self._has_batch_size_one(dataset_index) else min(2, end - start)
        return BatchRequest(min(row, end - size) + np.arange(size))

    def _has_batch_size_one(self, dataset_index: int) -> bool:
        """Return whether the dataset at this index is read in batches of one example."""
        options = self.examples.sets[dataset_index].options
        return options.batch_size == 1 if options else self._is_single

    def _find_labels(
        self, sample: Sequence[ExampleMetadata], count: int, has_forward: bool
    ) -> Tensor | None:
        """Return the scalar label of each example, [count]; None if there are no such labels.

        The labels that the datasets list are preferred. All examples are read if the `sample` has
        labels, and the list is missing or, without `has_forward`, contradicts the sample.
        """
        listed = concat_labels_without_loading([one.items for one in self.examples.sets], {})
        sample_labels = stack_labels_if_complete([one.label for one in sample])
        if sample_labels is None or (has_forward and listed is not None):
            return listed
        if (
            listed is not None
            and listed[select_spaced_rows(count)].tolist() == sample_labels.tolist()
        ):
            return listed.to(sample_labels.dtype)
        warn_of_slow_target_scan(self.name, count)
        blocks = np.split(np.arange(count), range(_LABELS_PER_REQUEST, count, _LABELS_PER_REQUEST))
        labels = list[float | None]()
        first_examples = dict[int, ExampleMetadata]()
        for rows, metadata in zip(
            blocks, self.prefetcher.iterate([*map(MetadataRequest, blocks)]), strict=True
        ):
            self._check_shapes(rows, metadata, first_examples)
            labels += [one.label for one in metadata]
        return stack_labels_if_complete(labels)

    def _check_shapes(
        self,
        rows: IntArray,
        examples: Sequence[ExampleMetadata],
        first_examples: dict[int, ExampleMetadata],
    ) -> None:
        """Raise ValueError if default collation cannot stack an example with its dataset's first.

        `first_examples` maps each dataset's index to the first example seen; it is updated.
        """
        for index, one in zip(
            self.examples.find_dataset_indices(rows).tolist(), examples, strict=True
        ):
            first = first_examples.setdefault(index, one)
            is_stacked = self.examples.sets[index].collate is default_collate
            if one.shapes != first.shapes and is_stacked and not self._has_batch_size_one(index):
                raise ValueError(
                    f"{one.name} cannot be stacked with {first.name}: their arrays have the shapes"
                    f" {[*one.shapes]} and {[*first.shapes]}; give all examples one shape, or pass"
                    " a DataLoader whose collate_fn joins them"
                )

    def _check_batch(self, request: BatchRequest, batch: Any) -> Any:
        """Return a batch, after naming it in `LAST_READ_EXAMPLE`.

        The first evaluation batch with NaN only causes a warning, since a model may handle NaN.
        """
        name = self.examples.describe_item(request.rows[0])
        LAST_READ_EXAMPLE.set(name)
        values = () if self._has_warned or request.seeds is not None else iterate_leaf_values(batch)
        dense = (one for one in values if isinstance(one, Tensor) and one.layout == torch.strided)
        if any(one.is_floating_point() and one.isnan().any() for one in dense):
            self._has_warned = True
            log.warning("the batch that begins with %s has values that are NaN", name)
        return batch


class CollatedInputs(StreamedInputs):
    """A placeholder for the input tensor when the examples are dicts, graphs or other structures.

    It has the shape [n] and holds only example indices, so code that partitions and splits tensors
    works unchanged. Indexing selects examples without reading them. The method `collate` reads them
    as one batch, with this tensor's device and dtype; tensor operations cannot read them.

    Attributes:
        seeds: The seed of each example's random transforms, [n]; None selects default seeds that
            are the same in every run.
    """

    stream: CollatedStream  # pyright: ignore[reportIncompatibleVariableOverride]
    seeds: IntArray | None = None

    @staticmethod
    def from_stream(stream: CollatedStream) -> CollatedInputs:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return a CPU placeholder for all examples of a stream, without reading them."""
        return CollatedInputs.create(stream, np.arange(len(stream.targets)), torch.empty(0))

    def collate(self) -> Any:
        """Read these examples as one batch."""
        return move_and_cast_batch(
            self.stream.take_batch(BatchRequest(self.rows, self.seeds)), self
        )

    def iterate_batches(self, requests: Sequence[BatchRequest]) -> Iterator[Any]:
        """Yield the batch of each request."""
        batches = self.stream.iterate([*map(self.to_stream_request, requests)])
        return (move_and_cast_batch(batch, self) for batch in batches)

    def read_batch(
        self, rows: Tensor, draws: Tensor | None, targets: Tensor | None = None
    ) -> Tensor:
        """Select a training step's examples without reading them, or return `targets[rows]`.

        `draws` holds each example's transform seed plus one; None selects the default seeds.
        """
        if targets is not None:
            return targets[rows]
        batch = cast(CollatedInputs, self[rows])
        batch.seeds = None if draws is None else draws.numpy(force=True) - 1
        return batch

    def read(self, rows: Any = slice(None), device: torch.device | None = None) -> Tensor:
        """Raise HookError, since collated examples cannot be read as one tensor."""
        raise HookError(
            f"a component of the run reads the inputs as one tensor, but {self.stream.name} has no"
            " plain pairs (x, y)"
        )

    def clone(self, **options: Any) -> Tensor:
        """Return `self`, since collated inputs are immutable."""
        return self

    def __getitem__(self, index: Any) -> Tensor:
        return self.select_rows(index.numpy(force=True) if isinstance(index, Tensor) else index)
