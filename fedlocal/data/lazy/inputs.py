"""Tensors of inputs that hold no values, and read the examples that an operation needs.

`StreamedInputs` stands where loaded data have their inputs, so partitions, splits and evaluations
need no second code path. As a tensor it shows each example under one fixed draw of its transforms:

- `select_rows`, `split`, `torch.cat` and `to` return streamed inputs again;
- an index or a slice reads these examples into an ordinary tensor;
- any other operation reads all examples, if they fit into memory.

Local steps call `read_batch`, which draws the transforms anew, also under vmap and in a trace.

`CollatedInputs` stands in for examples of any structure, whose batches reach the model as
their `collate_fn` returns them.
"""

import hashlib
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from functools import cached_property
from itertools import count
from math import prod
from typing import Any, Self, cast
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor
from torch.fx.node import map_aggregate
from torch.utils.data import default_collate

from fedlocal.data.lazy.examples import BatchRequest, concat_labels_without_loading
from fedlocal.data.lazy.prefetch import Prefetcher
from fedlocal.data.lazy.probe import (
    UNREPEATABLE_MESSAGE,
    ExampleMetadata,
    MetadataRequest,
    select_spaced_rows,
)
from fedlocal.data.lazy.stream import (
    ExampleStream,
    Stream,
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
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.machine.memory import read_available_memory
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.torch_private import (
    TO_COPY,
    TensorWithoutMemory,
    is_mutating_operation,
    run_decomposition,
)

log = get_logger(__name__)

aten = torch.ops.aten
# Bytes from which a read is compared with the free memory.
_LARGE_READ_BYTES = 1 << 28

# Number of batches of two examples that are hashed, and examples in a request for labels.
_NUM_HASHED_BATCHES = 8
_LABELS_PER_REQUEST = 256
# The name of the first example in the batch that this thread has read last.
LAST_READ_EXAMPLE = ContextVar("last_read", default="an unknown example")


class StreamedInputs(TensorWithoutMemory):
    """A tensor of inputs [n, ...] that stores no values and reads examples when they are needed.

    It stands in for the inputs of datasets that stay on disk. Indexing reads the selected examples
    into an ordinary tensor.

    Attributes:
        stream: The reader of the underlying datasets.
        rows: Index in the stream of each row's example, [n].
    """

    stream: ExampleStream
    rows: IntArray

    @staticmethod
    def from_stream(stream: ExampleStream) -> StreamedInputs:
        """Return a lazy CPU tensor of the inputs of all examples in a stream."""
        return StreamedInputs.create(stream, np.arange(len(stream.targets)), stream.first_example.x)

    @classmethod
    def create(
        cls, stream: Any, rows: IntArray, like: Tensor, dtype: Any = None, device: Any = None
    ) -> Self:
        """Create a view of a stream's rows, with the example shape of `like`, [m, ...]."""
        layout = torch.empty(len(rows), *like.shape[1:], dtype=dtype or like.dtype, device="meta")
        view = cls.from_layout(layout, torch.empty(0, device=device or like.device).device)
        view.stream = stream
        view.rows = rows
        return view

    def select_rows(self, rows: Any) -> StreamedInputs:
        """Return a lazy view of the given rows, without reading them."""
        return self.create(self.stream, self.rows[rows], self)

    def iterate_batches(
        self, requests: Sequence[BatchRequest]
    ) -> Iterator[tuple[Tensor, Tensor | None]]:
        """Yield (inputs, targets) of each request; targets are None if the stream `has_labels`."""
        for batch in self.stream.iterate([*map(self.to_stream_request, requests)]):
            yield batch.x.to(self.device, self.dtype), None if self.stream.has_labels else batch.y

    def prefetch_batches(self, clients: Sequence[Sequence[BatchRequest]]) -> None:
        """Queue each client's upcoming batches for prefetching, replacing the earlier queues."""
        self.stream.prefetch_batches(
            [[*map(self.to_stream_request, requests)] for requests in clients]
        )

    def read_batch(
        self, rows: Tensor, draws: Tensor | None, targets: Tensor | None = None
    ) -> Tensor:
        """Read the inputs of a batch, [B, ...].

        Args:
            rows: Indices of the examples, [B].
            draws: One more than the seed of each example's transforms, [B]; zeros at the end mark
                padding. None takes the fixed transforms.
            targets: If given, the batch's targets are returned, in the shape and dtype of these.
                Transforms may change them too, as a flip changes a mask.
        """
        like = self if targets is None else targets
        reads_targets = targets is not None
        return READ_EXAMPLES(
            self._handle, rows, draws, reads_targets, [*like.shape[1:]], like.dtype
        )

    @property
    def fingerprint(self) -> str:
        """A digest that identifies the values without reading them."""
        rows = hashlib.sha256(self.rows.astype("<i8").data).hexdigest()
        return f"{self.dtype}{tuple(self.shape)} {self.stream.digest} {rows}"

    def read(self, rows: Any = slice(None), device: torch.device | None = None) -> Tensor:
        """Read the rows at a NumPy index into an ordinary tensor, with fixed transform seeds.

        Raises:
            FileRefused: They do not fit into memory.
        """
        chosen = np.asarray(self.rows[rows])
        values = self._allocate_examples(
            chosen.size, self.shape[1:], self.dtype, device or self.device
        )
        for place, batch in self.stream.iterate_blocks(chosen.reshape(-1)):
            values[place] = batch.x
        return values.view(*chosen.shape, *self.shape[1:])

    @cached_property
    def _handle(self) -> int:
        """The integer by which a traced `READ_EXAMPLES` call looks up this tensor."""
        number = next(_HANDLE_COUNTER)
        _INPUTS_BY_HANDLE[number] = self
        return number

    def to_stream_request(self, request: BatchRequest) -> BatchRequest:
        """Map a request's rows from this tensor's indices to the stream's indices."""
        return request._replace(rows=self.rows[request.rows])

    def _allocate_examples(
        self, count: int, shape: Sequence[int], dtype: torch.dtype, device: torch.device
    ) -> Tensor:
        """Allocate [count, *shape]; refuse a large CPU tensor above half of the free memory."""
        needed = count * prod(shape) * dtype.itemsize
        is_large = device.type == "cpu" and needed > _LARGE_READ_BYTES
        if is_large and needed > (free := read_available_memory()) / 2:
            raise FileRefused(
                f"{self.stream.name}: {count:,} streamed examples are needed at once and take"
                f" {needed / 1e9:.3g} GB, more than half of the {free / 1e9:.3g} GB that are free;"
                " lower batch_size or evaluate.batch_size, or see the limits in"
                " docs/reference/batch-rules.md"
            )
        return torch.empty(count, *shape, dtype=dtype, device=device)

    def __getitem__(self, index: Any) -> Tensor:
        if isinstance(index, tuple) or index is None:
            return self.read()[index]
        return self.read(index.numpy(force=True) if isinstance(index, Tensor) else index)

    @classmethod
    def __torch_dispatch__(  # pyright: ignore[reportIncompatibleMethodOverride]
        cls, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if (result := run_decomposition(func, args, kwargs)) is not NotImplemented:
            return result
        if (result := _try_op_without_loading(func, args, kwargs)) is not NotImplemented:
            return result
        if is_mutating_operation(func) and isinstance(args[0], cls):
            raise ValueError("streamed inputs cannot be changed in place; change a .clone()")
        args, kwargs = map_aggregate((args, kwargs), materialize_if_streamed)
        return func(*args, **kwargs)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        return self

    def __reduce_ex__(self, protocol: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self.read().__reduce_ex__(protocol)

    def __repr__(self, *, tensor_contents: Any = None) -> str:
        return f"StreamedInputs(size={tuple(self.shape)}, device='{self.device}')"


class CollatedInputs(StreamedInputs):
    """A placeholder [n] for the input tensor when the examples are dicts, graphs or the like.

    Indexing selects examples without reading them. `collate` reads them as one batch, with this
    tensor's device and dtype; tensor operations cannot read them. `seeds` has the seed of each
    example's random transforms, [n], or is None for the default seeds, which every run shares.
    """

    stream: CollatedStream  # pyright: ignore[reportIncompatibleVariableOverride]
    seeds: IntArray | None = None

    @staticmethod
    def from_stream(stream: CollatedStream) -> CollatedInputs:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return a CPU placeholder for all examples of a stream, without reading them."""
        return CollatedInputs.create(stream, np.arange(len(stream.targets)), torch.empty(0))

    def collate(self) -> Any:
        """Read these examples as one batch."""
        batch = self.stream.take_batch(BatchRequest(self.rows, self.seeds))
        return move_and_cast_batch(batch, self)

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

        `sample` describes the examples that `select_spaced_rows` chooses. With `is_single`, batches
        have one example, so shapes may differ. With `has_forward`, a user's function reads the
        batches, so the last entry of an example need not be its target.

        Raises:
            ValueError: Some examples cannot be joined into a batch.
        """
        super().__init__(prefetcher)
        self._is_single = is_single
        self._has_warned = False
        count = int(self.examples.starts[-1])
        self._check_shapes(select_spaced_rows(count), sample, {})
        hashed_rows = select_spaced_rows(count, _NUM_HASHED_BATCHES).tolist()
        requests = [self._request_with_neighbor(row) for row in hashed_rows]
        digests = []
        shapes = set[tuple[int, ...]]()
        reseeded_requests = [BatchRequest(rows, seeds=rows) for rows, _ in requests]
        for batch in prefetcher.iterate(requests * 2 + reseeded_requests):
            first = batch[0] if isinstance(batch, tuple | list) and batch else batch
            shapes.add(tuple(first.shape[1:]) if isinstance(first, Tensor) else ())
            digests.append(hash_nested_values(batch))
        self.input_shape = shapes.pop() if len(shapes) == 1 else ()
        digest, again, reseeded = map("".join, np.reshape(digests, (3, -1)))
        faults = (one.fault for one in sample)
        self.is_repeatable = digest == again and UNREPEATABLE_MESSAGE not in faults
        self.is_random = digest != reseeded
        self.is_accumulating = False
        if self.is_repeatable and self.is_random:
            last = "".join(map(hash_nested_values, prefetcher.iterate(requests)))
            self.is_accumulating = last != digest
        labels = self._find_labels(sample, count, has_forward)
        self.has_labels = labels is not None
        self.targets = torch.zeros(count, dtype=torch.int64) if labels is None else labels
        # Values that no seed repeats cannot identify the data.
        self.sample_digest = digest if self.is_repeatable else ""
        hashed = self.sample_digest, self.examples.starts, self.examples.digest_files_and_options()
        self.digest = hash_nested_values((hashed, self.targets))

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
        sample_rows = select_spaced_rows(count)
        if listed is not None and listed[sample_rows].tolist() == sample_labels.tolist():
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
        dataset_indices = self.examples.find_dataset_indices(rows).tolist()
        for index, one in zip(dataset_indices, examples, strict=True):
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


def materialize_if_streamed(value: Any) -> Any:
    """Read a lazy `StreamedInputs` tensor fully into memory; return any other value unchanged."""
    return value.read() if isinstance(value, StreamedInputs) else value


def _try_op_without_loading(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Apply the ATen operator `func` to `StreamedInputs` without reading any example, if possible.

    Concatenating or splitting along the first dimension, detaching, and device or float casts give
    lazy tensors again; `equal` compares fingerprints. Any other call returns `NotImplemented`, so
    that `__torch_dispatch__` loads the examples instead.
    """
    first, *others = args
    if func is aten.cat.default and not any(others):
        kinds = {(id(getattr(one, "stream", None)), one.dtype, one.device) for one in first}
        if len(kinds) == 1:
            rows = np.concatenate([one.rows for one in first])
            return first[0].create(first[0].stream, rows, first[0])
    if not isinstance(first, StreamedInputs):
        return NotImplemented
    if func in (aten.detach.default, aten.alias.default, TO_COPY):
        dtype = kwargs.get("dtype") or first.dtype
        device = kwargs.get("device") or first.device
        if dtype == first.dtype or (dtype.is_floating_point and first.is_floating_point()):
            return first.create(first.stream, first.rows, first, dtype, device)
    if func is aten.split.Tensor and not any(others[1:]):
        starts = range(0, len(first), others[0])
        return [first.select_rows(slice(start, start + others[0])) for start in starts]
    if func is aten.equal.default and isinstance(others[0], StreamedInputs):
        return first.fingerprint == others[0].fingerprint
    return NotImplemented


_HANDLE_COUNTER = count()
_INPUTS_BY_HANDLE: WeakValueDictionary[int, StreamedInputs] = WeakValueDictionary()


def _read_examples(
    handle: int, rows: Tensor, draws: Tensor | None, targets: bool, shape: list[int], dtype: Any
) -> Tensor:
    """Read the inputs or targets of a streamed batch, as the operator `fedlocal::read_examples`.

    Being a custom torch operator, the read can occur in a vmapped or traced training step.

    `handle` identifies the `StreamedInputs`. `rows` and `draws` are as in its `read_batch`: [B], or
    [clients, B] under vmap. `targets` selects the targets instead of the inputs, and `shape` is
    that of one example in the result.
    """
    inputs = _INPUTS_BY_HANDLE[handle]
    ids = rows.numpy(force=True)
    if draws is None:
        return inputs.read(ids, rows.device)
    # Both become [clients, B].
    ids, seeds = (one.reshape(-1, ids.shape[-1]) for one in (ids, draws.numpy(force=True)))
    if len(ids) == 1 and not targets and seeds.all():
        taken = inputs.stream.take_inputs(BatchRequest(inputs.rows[ids[0]], seeds[0] - 1))
        return taken.to(rows.device, dtype).contiguous().view(*rows.shape, *shape)
    values = inputs._allocate_examples(ids.size, shape, dtype, rows.device)
    counts = np.count_nonzero(seeds, axis=1)
    active_clients = np.flatnonzero(counts).tolist()
    requests = [
        BatchRequest(inputs.rows[ids[g, : counts[g]]], seeds[g, : counts[g]] - 1)
        for g in active_clients
    ]
    batches = dict(zip(active_clients, inputs.stream.read_step(requests, not targets), strict=True))
    for client, client_values in enumerate(values.view(*ids.shape, *shape)):
        for part, batch in (
            (client_values[: counts[client]], batches.get(client)),
            (client_values[counts[client] :], inputs.stream.first_example),
        ):
            if batch is not None and len(part):
                part.copy_((batch.y if targets else batch.x).reshape(-1, *part.shape[1:]))
    return values.view(*rows.shape, *shape)


def _read_examples_fake(
    handle: int, rows: Tensor, draws: Tensor | None, targets: bool, shape: list[int], dtype: Any
) -> Tensor:
    """Return an uninitialized batch; the fake (shape-only) kernel of `fedlocal::read_examples`."""
    return rows.new_empty((*rows.shape, *shape), dtype=dtype)


def _read_examples_vmap(
    info: Any,
    dims: Sequence[Any],
    handle: int,
    rows: Tensor,
    draws: Tensor | None,
    *output_spec: Any,
) -> tuple[Tensor, int]:
    """Read several clients' batches at once; the vmap rule of `fedlocal::read_examples`.

    `dims` holds the mapped dimension of each operator argument, or None if it is not mapped. The
    result is the stacked batches, and their client dimension, which is 0.
    """

    def move_batch_dim_first(values: Tensor, dim: int | None) -> Tensor:
        if dim is None:
            return values.expand(info.batch_size, *values.shape)
        return values.movedim(dim, 0)

    batched_rows = move_batch_dim_first(rows, dims[1])
    batched_draws = None if draws is None else move_batch_dim_first(draws, dims[2])
    return READ_EXAMPLES(handle, batched_rows, batched_draws, *output_spec), 0


# The read is a custom operator, so it is opaque to torch's compiler.
_LIBRARY = torch.library.Library("fedlocal", "FRAGMENT")
_LIBRARY.define(
    "read_examples(int handle, Tensor rows, Tensor? draws, bool targets, int[] shape,"
    " ScalarType dtype) -> Tensor"
)
_LIBRARY.impl("read_examples", _read_examples, "CompositeExplicitAutograd")
READ_EXAMPLES = torch.ops.fedlocal.read_examples.default
torch.library.register_fake(READ_EXAMPLES, _read_examples_fake, lib=_LIBRARY)
torch.library.register_vmap(READ_EXAMPLES, _read_examples_vmap, lib=_LIBRARY)
