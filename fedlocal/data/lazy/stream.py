"""Streams of examples whose inputs are read on demand and whose targets are in memory."""

import hashlib
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import default_collate

from fedlocal.data.arrays import as_inputs, as_targets, format_dtype
from fedlocal.data.examples import extract_inputs_and_targets, item_to_tensor_pair
from fedlocal.data.hf_columns import is_hf_dataset
from fedlocal.data.lazy.examples import (
    BatchRequest,
    LazyDataset,
    LazyExamples,
    concat_labels_without_loading,
)
from fedlocal.data.lazy.prefetch import BatchQueue, Prefetcher
from fedlocal.data.lazy.probe import select_spaced_rows
from fedlocal.data.lazy.structures import (
    hash_nested_values,
)
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.machine.memory import read_available_memory
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.global_rng import set_global_seeds

log = get_logger(__name__)

# The share of the free memory that a stream may fill with examples for its evaluations.
_KEPT_SHARE = 0.25
# Most examples of a request that is part of a larger read.
_MAX_BLOCK_EXAMPLES = 32

# Number of examples from which a pass that only collects targets is reported.
_LONG_PASS_EXAMPLES = 10_000


class PairBatch(NamedTuple):
    """A batch of (x, y) examples.

    Attributes:
        x: Inputs, [b, ...].
        y: Targets, [b, ...].
        name: Name of the first example in messages.
    """

    x: Tensor
    y: Tensor
    name: str


class _StepCache(threading.local):
    """A per-thread cache of the batches of the most recent training step.

    A step that computes several gradients on one streamed batch can reuse it from here.

    Attributes:
        batches: The batches, keyed by their example indices and seeds. An entry keeps only its
            targets once its inputs have been handed out without a copy.
        is_repeat: Whether the latest request for inputs was for a batch already in the cache.
    """

    def __init__(self) -> None:
        self.batches: dict[bytes, PairBatch] = {}
        self.is_repeat = False


class Stream:
    """Base class of datasets whose inputs are read on demand and whose targets are in memory.

    Attributes:
        examples: The concatenated datasets.
        prefetcher: Reads the batches, possibly in worker processes.
        name: Name of the datasets in messages.
        targets: The target of each example, read with its default transform seed, [n, ...].
        has_labels: Whether these targets are labels, which no transform changes.
        digest: Fingerprint of the data: a hash of all targets, a sample of the inputs, and the
            names and sizes of the examples' files.
        sample_digest: Hash of that sample of the inputs alone.
        row_digests: A non-negative hash of each example, [n]; None unless all were hashed.
    """

    targets: Tensor
    has_labels: bool
    digest: str
    sample_digest: str
    row_digests: IntArray | None = None

    def __init__(self, prefetcher: Prefetcher) -> None:
        self.prefetcher = prefetcher
        self.examples = prefetcher.examples
        self.name = self.examples.name
        self._expected: dict[bytes, tuple[BatchQueue, int]] = {}
        # The inputs [n, ...] of `keep_fixed_reads`, and which of them have been read.
        self._kept: tuple[Tensor, NDArray[np.bool_]] | None = None

    def prefetch_batches(self, clients: Sequence[Sequence[BatchRequest]]) -> None:
        """Queue each client's batches for prefetching, replacing the earlier queues."""
        queues = map(self.prefetcher.open_queue, clients if self.prefetcher.workers else ())
        self._expected = {
            _make_request_key(request): (queue, index)
            for queue in queues
            for index, request in enumerate(queue.requests)
        }

    def find_queue(self, request: BatchRequest) -> tuple[BatchQueue, int]:
        """Return a request's prefetch queue, opening one if needed, and its index in that queue."""
        expected = None if request.seeds is None else self._expected.get(_make_request_key(request))
        return expected or (self.prefetcher.open_queue([request]), 0)


class ExampleStream(Stream):
    """Reads batches on demand from datasets whose (x, y) examples share one shape and dtype.

    Attributes:
        first_example: The first example, as a batch of one.
    """

    def __init__(
        self, examples: LazyExamples, workers: int, labels: Tensor | None, identity: bytes = b""
    ) -> None:
        """Read all examples once for their targets, unless a sample confirms the `labels` [n].

        `identity` holds extra bytes for the stream's digest, such as a hash of the file names.

        Raises:
            ValueError: An example that is read is invalid.
        """
        super().__init__(Prefetcher(examples, workers))
        self._step = _StepCache()
        count = int(examples.starts[-1])
        rows = select_spaced_rows(count)
        inputs, targets, name = next(self.prefetcher.iterate([BatchRequest(rows)]))
        self.first_example = PairBatch(inputs[:1].clone(), targets[:1].clone(), name)
        self.has_labels = (
            labels is not None and labels.dtype == targets.dtype and labels[rows].equal(targets)
        )
        if labels is not None and self.has_labels:
            self.targets = labels
        else:
            warn_of_slow_target_scan(self.name, count)
            self.targets = targets.new_empty(count, *targets.shape[1:])
            places = self._split_into_blocks(count)
            every = np.arange(count)
            batches = self.prefetcher.iterate([BatchRequest(every[place]) for place in places])
            for place, batch in zip(places, batches, strict=True):
                _check_same_shape_and_dtype(self.first_example, batch)
                self.targets[place] = batch.y
        digest = hashlib.sha256(identity)
        for part in (inputs, self.targets):
            digest.update(part.contiguous().numpy().data)
        self.digest = digest.hexdigest()
        self.sample_digest = hash_nested_values(inputs)

    def iterate(self, requests: Sequence[BatchRequest]) -> Iterator[PairBatch]:
        """Yield the checked batch of each request."""
        are_kept = [*map(self._is_kept, requests)]
        missing = [one for one, is_kept in zip(requests, are_kept, strict=True) if not is_kept]
        batches = self.prefetcher.iterate(missing)
        for request, is_kept in zip(requests, are_kept, strict=True):
            rows = torch.tensor(request.rows, dtype=torch.int64)
            if is_kept and self._kept is not None:
                name = self.examples.describe_item(request.rows[0])
                yield PairBatch(self._kept[0][rows], self.targets[rows], name)
                continue
            batch = self._check_batch(request, next(batches))
            if self._kept is not None and request.seeds is None:
                self._kept[0][rows], self._kept[1][request.rows] = batch.x, True
            yield batch

    def keep_fixed_reads(self) -> None:
        """Keep each example's fixed draw for later evaluations, if memory has ample room."""
        inputs = self.first_example.x
        count = len(self.targets)
        if count * inputs.nbytes <= _KEPT_SHARE * read_available_memory():
            self._kept = inputs.new_empty(count, *inputs.shape[1:]), np.zeros(count, bool)

    def _is_kept(self, request: BatchRequest) -> bool:
        # A site that tracks which examples it uses must see every read.
        if self._kept is None or request.seeds is not None or self.prefetcher.was_taken is not None:
            return False
        return bool(self._kept[1][request.rows].all())

    def iterate_blocks(self, rows: IntArray) -> Iterator[tuple[slice, PairBatch]]:
        """Read examples in blocks with fixed transform seeds; yield (slice of `rows`, batch)."""
        places = self._split_into_blocks(len(rows))
        batches = self.iterate([BatchRequest(rows[place]) for place in places])
        return zip(places, batches, strict=True)

    def take_inputs(self, request: BatchRequest) -> Tensor:
        """Return the inputs of one client's step, which the caller may overwrite.

        They are copied only while steps read their batches more than once.
        """
        step = self._step
        key = _make_request_key(request)
        is_repeat = key in step.batches
        was_repeat = step.is_repeat
        batch = self.read_step([request])[0]
        step.is_repeat = is_repeat
        if is_repeat or was_repeat:
            return batch.x.clone()
        step.batches[key] = batch._replace(x=self.first_example.x[:0])
        return batch.x

    def read_step(
        self, requests: Sequence[BatchRequest], needs_inputs: bool = True
    ) -> list[PairBatch]:
        """Return the batches of several clients' step, for reading only.

        They are kept until this thread's next step, since a step may compute several gradients.
        """
        keys = [*map(_make_request_key, requests)]
        cached = self._step.batches
        usable = (key for key in keys if key in cached and (len(cached[key].x) or not needs_inputs))
        self._step.batches = recent = {key: cached[key] for key in usable}
        pending = {
            key: self.find_queue(request)
            for key, request in zip(keys, requests, strict=True)
            if key not in recent
        }
        for queue, _ in pending.values():
            queue.is_started = True
        for key, (queue, index) in pending.items():
            recent[key] = self._check_batch(
                queue.requests[index], self.prefetcher.take_batch(queue, index)
            )
        return [recent[key] for key in keys]

    def _split_into_blocks(self, count: int) -> list[slice]:
        """Cut a read of many examples into requests that keep all workers busy."""
        size = min(_MAX_BLOCK_EXAMPLES, max(1, -(-count // max(1, self.prefetcher.workers))))
        return [slice(start, start + size) for start in range(0, count, size)]

    def _check_batch(self, request: BatchRequest, batch: PairBatch) -> PairBatch:
        """Validate and return a batch; fixed targets must equal the cached targets."""
        _check_same_shape_and_dtype(self.first_example, batch)
        is_fixed = request.seeds is None or self.has_labels
        if is_fixed and not batch.y.equal(self.targets[torch.tensor(request.rows)]):
            known = "the dataset's list of labels" if self.has_labels else "when it was first read"
            raise FileRefused(
                f"a target in the batch that begins with {batch.name} differs from {known}; make"
                " both agree, and let transforms draw from the global random generators"
            )
        return batch


def open_pair_stream(examples: LazyExamples, workers: int, allows_nan: bool) -> ExampleStream:
    """Return a stream that reads datasets of (x, y) pairs on demand.

    `workers` processes read ahead. With `allows_nan`, NaN or inf in the inputs only causes a
    warning.

    Raises:
        ValueError: An example that is read is invalid.
    """
    collate = partial(_collate_pairs, allows_nan=allows_nan)
    sets = [_PairDataset(s.name, s.items, collate, s.options, s.generators) for s in examples.sets]
    labels = concat_labels_without_loading([one.items for one in sets], {})
    kind = _NanTolerantStream if allows_nan else ExampleStream
    return kind(LazyExamples(sets), workers, labels, examples.digest_files_and_options())


class _NanTolerantStream(ExampleStream):
    """A stream of (x, y) examples that warns once about NaN or inf inputs instead of failing.

    The user's model may be written to handle such values.
    """

    _has_warned = False

    def _check_batch(self, request: BatchRequest, batch: PairBatch) -> PairBatch:
        # A sum is quicker than a test of each value, but it may overflow.
        if not (self._has_warned or batch.x.sum().isfinite() or batch.x.isfinite().all()):
            self._has_warned = True
            first = next(at for at, x in enumerate(batch.x) if not x.isfinite().all())
            name = self.examples.describe_item(request.rows[first])
            log.warning("%s has values that are NaN or inf", name)
        return super()._check_batch(request, batch)


class _DatasetItem(NamedTuple):
    """An item as a user's dataset returned it, with its place and its name for error messages."""

    value: Any
    dataset_name: str
    row: int
    name: str


class _PairDataset(LazyDataset):
    """A lazily read dataset of (x, y) pairs that tags each item with its dataset name and index.

    Errors in stacking a batch can then name the faulty example.
    """

    def read_item(self, index: int, seed: int) -> _DatasetItem:
        name = self.describe_item(index)
        if not is_hf_dataset(self.items):
            return _DatasetItem(super().read_item(index, seed), self.name, index, name)
        set_global_seeds(seed)
        x, y = extract_inputs_and_targets(self.items.select([index]), name)
        return _DatasetItem((x[0], y[0]), self.name, index, name)


def _collate_pairs(items: Sequence[_DatasetItem], allows_nan: bool) -> PairBatch:
    """Validate (x, y) items and stack them into a batch; `allows_nan` permits NaN and inf in x.

    Raises:
        FileRefused: An item is invalid, or differs in shape or dtype. The message names that item.
    """
    try:
        examples = [item_to_tensor_pair(item.value, item.dataset_name, item.row) for item in items]
        if len({(x.shape, x.dtype, y.shape, y.dtype) for x, y in examples}) == 1:
            with suppress(ValueError):
                # In a worker, this stacks directly into shared memory.
                inputs, targets = default_collate(examples)
                return _to_validated_cpu_batch(inputs, targets, items[0].name, allows_nan)
        singles = [
            _to_validated_cpu_batch(x[None], y[None], item.name, allows_nan)
            for (x, y), item in zip(examples, items, strict=True)
        ]
        return concat_pair_batches(singles)
    except ValueError as error:
        raise FileRefused(str(error)) from None


def _to_validated_cpu_batch(x: Tensor, y: Tensor, display_name: str, allows_nan: bool) -> PairBatch:
    """Validate a batch's inputs and targets, and convert them to plain CPU tensors."""
    # A subclass, such as MONAI's, may lack operations of a tensor.
    x = x.as_subclass(Tensor)
    y = y.as_subclass(Tensor)
    inputs = as_inputs(x, f"{display_name}: x", allows_nan)
    return PairBatch(inputs.cpu(), as_targets(y, f"{display_name}: y").cpu(), display_name)


def concat_pair_batches(batches: Sequence[PairBatch]) -> PairBatch:
    """Join batches; raise FileRefused unless their examples have one shape and dtype."""
    for example in batches:
        _check_same_shape_and_dtype(batches[0], example)
    x, y, names = zip(*batches, strict=True)
    return PairBatch(torch.cat(x), torch.cat(y), names[0])


def _check_same_shape_and_dtype(one: PairBatch, other: PairBatch) -> None:
    """Raise FileRefused if the examples of two batches differ in shape or dtype."""
    for part, a, b in (("x", one.x, other.x), ("y", one.y, other.y)):
        if (a.dtype, a.shape[1:]) != (b.dtype, b.shape[1:]):
            raise FileRefused(
                f"{part} of {other.name} is {format_dtype(b.dtype)} {list(b.shape[1:])},"
                f" and of {one.name} {format_dtype(a.dtype)} {list(a.shape[1:])}; all examples"
                " must have one shape and dtype"
                + ", so let the transform resize images and convert them to RGB" * (a.dim() == 4)
                + ", or come from a DataLoader whose collate_fn joins them"
            )


def _make_request_key(request: BatchRequest) -> bytes:
    """Return a hashable key made of a request's example indices and seeds."""
    assert request.seeds is not None
    return np.stack([request.rows, request.seeds], dtype=np.int64).tobytes()


def stack_labels_if_complete(labels: Sequence[float | None]) -> Tensor | None:
    """Return labels as int64 or float64, [n]; None if one is missing or not finite."""
    if None in labels or not np.isfinite(array := np.array(labels)).all():
        return None
    return torch.from_numpy(array if array.dtype.kind == "f" else array.astype(np.int64))


def warn_of_slow_target_scan(dataset_name: str, num_examples: int) -> None:
    """Warn that the start is slow if many examples are read for their targets."""
    if num_examples >= _LONG_PASS_EXAMPLES:
        log.warning(
            "%s: reading all %d examples once for their targets; a Dataset that lists its class"
            " labels in an attribute `targets` starts at once",
            dataset_name,
            num_examples,
        )
