"""Read batches of lazy examples in this process, or ahead of time in a `DataLoader`'s workers.

A batch depends only on its request, so the number of workers changes no bit.
"""

import gc
import multiprocessing
import os
import pickle
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from multiprocessing.reduction import ForkingPickler
from typing import Any
from weakref import WeakSet, WeakValueDictionary, finalize

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import DataLoader, Dataset, get_worker_info

from fedlocal.data.lazy.examples import BatchRequest, LazyExamples
from fedlocal.utils.checks import check_integer
from fedlocal.utils.machine.interrupt import SCHEDULER_SIGNALS
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Batches that each worker reads ahead.
_DEFAULT_PREFETCH_FACTOR = 2
# Transforms draw from the global generators, which all threads share.
_LOCK = threading.RLock()
_PREFETCHERS: WeakSet[Prefetcher] = WeakSet()

# The number of a queue, the index of a request in it, and the request; None lets a worker idle.
ReadTask = tuple[int, int, BatchRequest] | None


@dataclass(eq=False)
class BatchQueue:
    """A sequence of batch requests that workers read ahead and that is consumed in order.

    Attributes:
        requests: The batches to read.
        is_started: Whether the consumer has begun to take batches, which gives the queue priority.
        num_taken: Number of requests whose batches are no longer needed.
        num_submitted: Number of requests that were consumed or sent to the workers.
        batches: The results that have arrived, by index; a `_WorkerFailure` for a failed read.
    """

    requests: Sequence[BatchRequest]
    is_started: bool = False
    num_taken: int = 0
    num_submitted: int = 0
    batches: dict[int, Any] = field(default_factory=dict)


class Prefetcher:
    """Reads batches of lazy datasets ahead of time, in one pool of `DataLoader` workers.

    Each consumer, such as a client, opens a queue of the batches that it will need. Without
    workers, a batch is read in the main process when it is taken. With workers, the main process
    only retries failed reads, so a dataset may open its files on first use in each worker.

    Attributes:
        was_taken: Optional mask over all examples, [n], that a caller installs to track their use.
            An entry becomes True when a batch with that example is delivered.
    """

    was_taken: NDArray[np.bool_] | None = None

    def __init__(self, examples: LazyExamples, workers: int) -> None:
        """Validate the number of `workers`, and limit it to the number of CPU cores."""
        check_integer("workers", workers, 0, "; 0 reads in the main process")
        self.examples = examples
        has_affinity = hasattr(os, "sched_getaffinity")
        cores = len(os.sched_getaffinity(0)) if has_affinity else os.cpu_count() or 1
        self.workers = min(workers, cores)
        if self.workers and multiprocessing.current_process().daemon:
            self.workers = 0
            log.warning("a daemon process cannot start workers, nor call their worker_init_fn")
        self._queues: WeakValueDictionary[int, BatchQueue] = WeakValueDictionary()
        self._queue_ids = count()
        self._has_warned = False
        # The loader's iterator, if workers run. The finalizer keeps it out of garbage cycles, in
        # which its queues would close before it has stopped the workers.
        self._running: list[Iterator[Any]] = []
        finalize(self, self._running.clear)
        _PREFETCHERS.add(self)

    def open_queue(self, requests: Sequence[BatchRequest]) -> BatchQueue:
        """Return a queue that the workers read ahead for as long as the caller holds it."""
        queue = BatchQueue(requests)
        if self.workers:
            with _LOCK:
                self._queues[next(self._queue_ids)] = queue
        return queue

    def iterate(self, requests: Sequence[BatchRequest]) -> Iterator[Any]:
        """Yield the batch of each request."""
        queue = self.open_queue(requests)
        return (self.take_batch(queue, index) for index in range(len(requests)))

    def take_batch(self, queue: BatchQueue, index: int) -> Any:
        """Return the batch at `index` of a queue, discarding the queue's earlier requests."""
        batch = self._fetch_batch(queue, index)
        if self.was_taken is not None:
            self.was_taken[queue.requests[index].rows] = True
        return batch

    def _fetch_batch(self, queue: BatchQueue, index: int) -> Any:
        """Wait for a queue's batch from the workers, or read it in this process without workers."""
        request = queue.requests[index]
        with _LOCK:
            if not self.workers:
                return self._read_in_process(request)
            if index < queue.num_taken:
                return next(self.iterate([request]))
            queue.is_started = True
            queue.num_taken = index
            queue.num_submitted = max(queue.num_submitted, index)
            while index not in queue.batches:
                self._receive_batch()
            batch = queue.batches[index]
            queue.num_taken = index + 1
            queue.batches = {at: one for at, one in queue.batches.items() if at > index}
            if isinstance(batch, _WorkerFailure):
                return self._retry_failed_read(request, batch)
            return batch

    def stop(self) -> None:
        """End the workers; the next read starts new ones."""
        with _LOCK:
            self._running.clear()
            for queue in self._queues.values():
                queue.num_submitted = queue.num_taken
                queue.batches = {}

    def _retry_failed_read(self, request: BatchRequest, failure: _WorkerFailure) -> Any:
        """Retry a failed read in this process, so that a user's error has its full traceback."""
        try:
            batch = self._read_in_process(request)
        except Exception as error:
            # It may fail here only because `worker_init_fn` has not run.
            if repr(error) != failure:
                error.add_note(f"the error in the worker was {failure}")
            raise
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "%s: a worker could not deliver a batch, so the main process reads it, which is"
                " slower; if shared memory is full, raise Docker's --shm-size: %s",
                self.examples.name,
                failure,
            )
        return batch

    def _read_in_process(self, request: BatchRequest) -> Any:
        """Read a batch in this process, on one thread so that sums round as in a worker."""
        threads = torch.get_num_threads()
        if threads == 1:
            return request.read_from(self.examples)
        torch.set_num_threads(1)
        try:
            return request.read_from(self.examples)
        finally:
            torch.set_num_threads(threads)

    def _receive_batch(self) -> None:
        """Wait for the workers' oldest task, and store its batch in its queue.

        The `DataLoader` then submits the next task.
        """
        if not self._running:
            self._running.append(self._start_workers())
        try:
            result = pickle.loads(next(self._running[0]))
        except BaseException:
            self.stop()
            raise
        if result is None:
            return
        queue_id, index, batch = result
        if (queue := self._queues.get(queue_id)) is not None:
            queue.batches[index] = batch

    def _start_workers(self) -> Iterator[Any]:
        """Start a `DataLoader` with the user's worker settings, and return its result iterator."""
        user_loaders = [one for one in self.examples.loaders if one.num_workers]
        ahead = max(
            (one.prefetch_factor or _DEFAULT_PREFETCH_FACTOR for one in user_loaders),
            default=_DEFAULT_PREFETCH_FACTOR,
        )
        contexts = filter(None, (one.multiprocessing_context for one in user_loaders))
        # Python's default, "forkserver", would import torch again, and cannot send a lambda.
        is_spawning = multiprocessing.get_start_method(allow_none=True) == "spawn"
        start_method = "fork" if sys.platform == "linux" and not is_spawning else "spawn"
        loader = DataLoader(
            _WorkerDataset(self.examples),
            batch_size=None,
            sampler=_generate_prefetch_tasks(self._queues, ahead * self.workers),
            num_workers=self.workers,
            prefetch_factor=ahead,
            timeout=max((one.timeout for one in user_loaders), default=0),
            multiprocessing_context=next(contexts, start_method),
            collate_fn=_collate_identity,
            worker_init_fn=_set_up_worker,
            # Otherwise the loader draws from the global generator.
            generator=torch.Generator(),
        )
        return iter(loader)


@contextmanager
def prefetch_worker_scope() -> Iterator[None]:
    """Stop all prefetching worker processes when the `with` block ends.

    A run's result would otherwise keep them alive.
    """
    try:
        yield
    finally:
        for prefetcher in [*_PREFETCHERS]:
            prefetcher.stop()


def _generate_prefetch_tasks(
    queues: WeakValueDictionary[int, BatchQueue], prefetch_depth: int
) -> Iterator[ReadTask]:
    """Yield read tasks for the workers forever, without holding any queue between two tasks."""
    while True:
        yield _claim_next_prefetch_task(queues, prefetch_depth)


def _claim_next_prefetch_task(
    queues: WeakValueDictionary[int, BatchQueue], prefetch_depth: int
) -> ReadTask:
    """Pick the next batch for a worker to prefetch, and mark it as submitted in its queue.

    The started queue with the fewest prefetched batches comes first, then the queue that starts
    next. No queue gets more than `prefetch_depth` batches in advance.
    """
    unfinished = {n: one for n, one in queues.items() if one.num_submitted < len(one.requests)}
    next_to_start = next((n for n, one in queues.items() if not one.is_started), None)
    candidates = [
        (not one.is_started, one.num_submitted - one.num_taken, n)
        for n, one in unfinished.items()
        if (one.is_started or n == next_to_start)
        and one.num_submitted - one.num_taken < prefetch_depth
    ]
    if not candidates:
        return None
    _, _, queue_id = min(candidates)
    queue = unfinished[queue_id]
    queue.num_submitted += 1
    return queue_id, queue.num_submitted - 1, queue.requests[queue.num_submitted - 1]


class _WorkerFailure(str):
    """The `repr` of an exception in a worker, which is sent back in place of a batch."""


class _WorkerDataset(Dataset[Any]):
    """Adapts lazy examples to `DataLoader` workers, which read a whole batch per lookup.

    An index is a task (queue id, position in the queue, batch request) rather than an integer, and
    the item is the pickled result of that task.
    """

    def __init__(self, examples: LazyExamples) -> None:
        self.examples = examples

    def __getitem__(self, index: ReadTask) -> bytes:
        """Run a read task, and return the pickled (queue id, request index, batch or failure).

        The loader's queue would drop a result that it fails to pickle when shared memory is full.
        """
        if index is None:
            return bytes(ForkingPickler.dumps(None))
        queue_id, position, request = index
        try:
            batch = request.read_from(self.examples)
            return bytes(ForkingPickler.dumps((queue_id, position, batch)))
        except Exception as error:
            return bytes(ForkingPickler.dumps((queue_id, position, _WorkerFailure(repr(error)))))


def _collate_identity(result: Any) -> Any:
    """Return a worker's result unchanged; the default `collate_fn` would convert it."""
    return result


def _set_up_worker(worker: int) -> None:
    """Initialize the data-loading worker process with the id `worker`.

    The worker ignores Ctrl-C and job scheduler signals, so that the main process can finish its
    round. It also calls the `worker_init_fn` of each of the user's multi-process `DataLoader`s.
    """
    # The parent's garbage may include loaders, whose finalizers must not run here.
    gc.freeze()
    # The run finishes its round if a terminal or a scheduler signals all of its processes.
    for number in (signal.SIGINT, *SCHEDULER_SIGNALS):
        signal.signal(number, signal.SIG_IGN)
    if hasattr(signal, "sigtimedwait"):
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        threading.Thread(target=_exit_with_parent, daemon=True).start()
    info: Any = get_worker_info()
    for loader in info.dataset.examples.loaders:
        if loader.num_workers and loader.worker_init_fn is not None:
            # `worker_init_fn` finds its dataset here; torch forbids a plain assignment.
            object.__setattr__(info, "dataset", loader.dataset)
            loader.worker_init_fn(worker)


def _exit_with_parent() -> None:
    """Wait until the parent process dies or sends SIGTERM, and then end this worker process.

    This runs in a background thread of a data-loading worker. An orphaned worker could otherwise
    keep holding the lock on the run folder that it has inherited.
    """
    parent = multiprocessing.parent_process()
    while parent is not None and parent.is_alive():
        received = signal.sigtimedwait({signal.SIGTERM}, 0.1)
        if received is not None and received.si_pid == parent.pid:
            break
    os._exit(0)
