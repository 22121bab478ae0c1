"""Pairs (x, y) of one shape, whose inputs are read on demand and whose targets are in memory."""

import hashlib
import threading
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.arrays import format_dtype
from fedlocal.data.lazy.examples import BatchRequest, LazyExamples
from fedlocal.data.lazy.inspection import select_spaced_rows, warn_of_slow_target_scan
from fedlocal.data.lazy.prefetch import BatchQueue, Prefetcher
from fedlocal.data.lazy.structures import hash_nested_values
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.reading import FileRefused

# Most examples of a request that is part of a larger read.
_MAX_BLOCK_EXAMPLES = 32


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
        self.has_labels = labels is not None and _are_equal(labels[rows], targets)
        if labels is not None and self.has_labels:
            self.targets = labels
        else:
            self.targets = self._read_targets(count)
        digest = hashlib.sha256(identity)
        for part in (inputs, self.targets):
            digest.update(part.contiguous().numpy().data)
        self.digest = digest.hexdigest()
        self.sample_digest = hash_nested_values(inputs)

    def iterate(self, requests: Sequence[BatchRequest]) -> Iterator[PairBatch]:
        """Yield the checked batch of each request."""
        return map(self._check_batch, requests, self.prefetcher.iterate(requests), strict=False)

    def iterate_blocks(self, rows: IntArray) -> Iterator[tuple[slice, PairBatch]]:
        """Read examples in blocks with fixed transform seeds; yield (slice of `rows`, batch)."""
        blocks = self._read_unchecked_blocks(rows)
        return (
            (block_slice, self._check_batch(BatchRequest(rows[block_slice]), batch))
            for block_slice, batch in blocks
        )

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

    def _read_unchecked_blocks(self, rows: IntArray) -> Iterator[tuple[slice, PairBatch]]:
        """Read examples in blocks without validating them; yield (slice of `rows`, batch)."""
        size = min(_MAX_BLOCK_EXAMPLES, max(1, -(-len(rows) // max(1, self.prefetcher.workers))))
        places = [slice(start, start + size) for start in range(0, len(rows), size)]
        batches = self.prefetcher.iterate(
            [BatchRequest(rows[block_slice]) for block_slice in places]
        )
        return zip(places, batches, strict=True)

    def _read_targets(self, count: int) -> Tensor:
        """Read all examples for their targets."""
        warn_of_slow_target_scan(self.name, count)
        targets = self.first_example.y.new_empty(count, *self.first_example.y.shape[1:])
        for block_slice, batch in self._read_unchecked_blocks(np.arange(count)):
            _check_same_shape_and_dtype(self.first_example, batch)
            targets[block_slice] = batch.y
        return targets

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


def _are_equal(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors have the same dtype, shape and values."""
    return one.dtype == other.dtype and one.equal(other)


def _make_request_key(request: BatchRequest) -> bytes:
    """Return a hashable key made of a request's example indices and seeds."""
    assert request.seeds is not None
    return np.stack([request.rows, request.seeds], dtype=np.int64).tobytes()
