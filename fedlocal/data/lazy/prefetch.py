"""Read batches of lazy examples in this process, or ahead of time in a `DataLoader`'s workers.

A batch depends only on its request, so the number of workers changes no bit.
"""

import gc
import multiprocessing
import os
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from typing import Any
from weakref import WeakSet, WeakValueDictionary, finalize

import torch
from torch.utils.data import DataLoader, Dataset

from fedlocal.data.lazy.examples import LazyExamples, Request
from fedlocal.utils.checks import check_whole
from fedlocal.utils.interrupt import ANNOUNCED

# Batches that each worker reads ahead.
_AHEAD = 2
# Transforms draw from the global generators, which all threads share.
_LOCK = threading.RLock()
_PREFETCHERS: "WeakSet[Prefetcher]" = WeakSet()

# The number of a queue, the index of a request in it, and the request; None lets a worker idle.
_Task = tuple[int, int, Request] | None


@dataclass(eq=False)
class BatchQueue:
    """Requests that will be taken in their order.

    Attributes:
        requests: The requests.
        is_started: Whether the first request is due.
        taken: Number of requests whose batches are no longer needed.
        submitted: Number of requests that are taken or with the workers.
        batches: The results that have arrived, by index; None where a worker has failed.
    """

    requests: Sequence[Request]
    is_started: bool = False
    taken: int = 0
    submitted: int = 0
    batches: dict[int, Any] = field(default_factory=dict)


class Prefetcher:
    """Reads the batches of any number of queues, which share the workers.

    With workers, this process reads an example only to report its error. A dataset may therefore
    open its files on first use, and each worker gets its own handles.
    """

    def __init__(self, examples: LazyExamples, workers: int) -> None:
        """Raise ValueError unless `workers` is a count; at most one for each core is started."""
        check_whole("workers", workers, 0, "; 0 reads in the main process")
        self.examples, self.workers = examples, min(workers, _count_cores())
        self._queues: WeakValueDictionary[int, BatchQueue] = WeakValueDictionary()
        self._numbers = count()
        # The loader's iterator, if workers run. The finalizer keeps it out of garbage cycles, in
        # which its queues would close before it has stopped the workers.
        self._running: list[Iterator[Any]] = []
        finalize(self, self._running.clear)
        _PREFETCHERS.add(self)

    def open_queue(self, requests: Sequence[Request]) -> BatchQueue:
        """Return a queue that the workers read ahead for as long as the caller holds it."""
        queue = BatchQueue(requests)
        if self.workers:
            with _LOCK:
                self._queues[next(self._numbers)] = queue
        return queue

    def iterate(self, requests: Sequence[Request]) -> Iterator[Any]:
        """Yield the batch of each request."""
        queue = self.open_queue(requests)
        return (self.take(queue, index) for index in range(len(requests)))

    def take(self, queue: BatchQueue, index: int) -> Any:
        """Return the batch of a request; the queue skips all requests before that one."""
        request = queue.requests[index]
        with _LOCK:
            # A daemon may have no child processes.
            if not self.workers or multiprocessing.current_process().daemon:
                return self._read_here(request)
            if index < queue.taken:
                return next(self.iterate([request]))
            queue.is_started, queue.taken = True, index
            queue.submitted = max(queue.submitted, index)
            while index not in queue.batches:
                self._receive()
            batch, queue.taken = queue.batches[index], index + 1
            queue.batches = {at: one for at, one in queue.batches.items() if at > index}
            # A failure is repeated here, for its own message and the user's frames.
            return self._read_here(request) if batch is None else batch

    def stop(self) -> None:
        """End the workers; the next read starts new ones."""
        with _LOCK:
            self._running.clear()
            for queue in self._queues.values():
                queue.submitted, queue.batches = queue.taken, {}

    def _read_here(self, request: Request) -> Any:
        """Read on one thread as a worker does, since the rounding of sums depends on that."""
        threads = torch.get_num_threads()
        if threads == 1:
            return self.examples.read(request)
        torch.set_num_threads(1)
        try:
            return self.examples.read(request)
        finally:
            torch.set_num_threads(threads)

    def _receive(self) -> None:
        """Wait for the oldest task; the `DataLoader` then draws the next one."""
        if not self._running:
            self._running.append(self._start_workers())
        try:
            result = next(self._running[0])
        except BaseException:
            self.stop()
            raise
        if result is not None and (queue := self._queues.get(result[0])) is not None:
            queue.batches[result[1]] = result[2]

    def _start_workers(self) -> Iterator[Any]:
        loader = DataLoader(
            _Tasks(self.examples),
            batch_size=None,
            sampler=_schedule_tasks(self._queues, _AHEAD * self.workers),
            num_workers=self.workers,
            prefetch_factor=_AHEAD,
            collate_fn=_keep_result,
            worker_init_fn=_set_up_worker,
            # Otherwise the loader draws from the global generator.
            generator=torch.Generator(),
        )
        return iter(loader)


@contextmanager
def stop_workers_after() -> Iterator[None]:
    """End all workers after a run, whose result would otherwise keep them alive."""
    try:
        yield
    finally:
        for prefetcher in [*_PREFETCHERS]:
            prefetcher.stop()


def _schedule_tasks(queues: WeakValueDictionary[int, BatchQueue], ahead: int) -> Iterator[_Task]:
    while True:
        yield _choose_task(queues, ahead)


def _choose_task(queues: WeakValueDictionary[int, BatchQueue], ahead: int) -> _Task:
    """Serve the started queue that is least ahead, or else the queue that starts next."""
    unfinished = {n: one for n, one in queues.items() if one.submitted < len(one.requests)}
    following = next((n for n, one in queues.items() if not one.is_started), None)
    candidates = [
        (not one.is_started, one.submitted - one.taken, n)
        for n, one in unfinished.items()
        if (one.is_started or n == following) and one.submitted - one.taken < ahead
    ]
    if not candidates:
        return None
    queue = unfinished[number := min(candidates)[2]]
    queue.submitted += 1
    return number, queue.submitted - 1, queue.requests[queue.submitted - 1]


class _Tasks(Dataset[Any]):
    """The work of a worker, whose indices are tasks."""

    def __init__(self, examples: LazyExamples) -> None:
        self._examples = examples

    def __getitem__(self, index: _Task) -> Any:
        if index is None:
            return None
        try:
            return *index[:2], self._examples.read(index[2])
        except Exception:
            return *index[:2], None


def _keep_result(result: Any) -> Any:
    return result


def _set_up_worker(worker: int) -> None:
    # The parent's garbage may include loaders, whose finalizers must not run here.
    gc.freeze()
    # The run finishes its round if a terminal or a scheduler signals all of its processes.
    for number in (signal.SIGINT, *ANNOUNCED):
        signal.signal(number, signal.SIG_IGN)
    if hasattr(signal, "sigtimedwait"):
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        threading.Thread(target=_exit_with_parent, daemon=True).start()


def _exit_with_parent() -> None:
    """Exit once the parent says so or has died; a worker may have inherited the folder's lock."""
    parent = multiprocessing.parent_process()
    while parent is not None and parent.is_alive():
        received = signal.sigtimedwait({signal.SIGTERM}, 0.1)
        if received is not None and received.si_pid == parent.pid:
            break
    os._exit(0)


def _count_cores() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
