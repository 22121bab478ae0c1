"""Threads for work that releases the GIL, as numpy and torch do within a call."""

import threading
from collections import deque
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice

import torch

# Below this number of scalars in total, starting threads takes longer than they save.
MIN_THREADED_SCALARS = 1 << 19
# Tasks per thread that may be running or finished while an earlier one is awaited.
TASKS_AHEAD_PER_THREAD = 2

_THREAD_STATE = threading.local()


class TaskCanceled(Exception):
    """Raised inside a worker thread to abort a task whose result is no longer needed."""


def run_in_parallel[T](tasks: Sequence[Callable[[], T]]) -> list[T]:
    """Run tasks on up to `torch.get_num_threads()` threads, and return their results in order."""
    return list(iterate_in_parallel(tasks))


def iterate_in_parallel[T](tasks: Sequence[Callable[[], T]]) -> Generator[T]:
    """Run tasks on up to `torch.get_num_threads()` threads, and yield their results in order.

    With at least as many tasks as threads, each task computes on one core, so its result does not
    depend on the number of threads. To bound memory, only `TASKS_AHEAD_PER_THREAD` tasks per thread
    are started before their results are read.

    Give the slowest tasks first. They may call torch's operations, but not user code, which may
    keep state. Long tasks should call `raise_if_canceled` regularly.
    """
    cores = torch.get_num_threads()
    threads = min(cores, len(tasks))
    if threads <= 1:
        yield from (task() for task in tasks)
        return
    stop = threading.Event()

    def initialize_thread() -> None:
        torch.set_num_threads(cores // threads)
        _THREAD_STATE.stop = stop

    pool = ThreadPoolExecutor(threads, initializer=initialize_thread)
    try:
        waiting = iter(tasks)
        futures = deque(map(pool.submit, islice(waiting, TASKS_AHEAD_PER_THREAD * threads)))
        while futures:
            yield futures.popleft().result()
            futures.extend(pool.submit(task) for task in islice(waiting, 1))
    finally:
        stop.set()
        pool.shutdown(cancel_futures=True)
        # The number for threads that torch starts later.
        torch.set_num_threads(cores)


def raise_if_canceled() -> None:
    """Raise `TaskCanceled` in a worker thread whose thread pool is shutting down.

    Long tasks of `iterate_in_parallel` call this regularly, so that they stop soon after an error
    or an interrupt. In any other thread it does nothing.
    """
    stop = getattr(_THREAD_STATE, "stop", None)
    if stop is not None and stop.is_set():
        raise TaskCanceled


def run_in_threads[Job](
    work: Callable[[Job], None], jobs: Sequence[Job], total_elements: int
) -> None:
    """Call `work(job)` for every job under `torch.no_grad`, in parallel if that is worthwhile.

    `work` must be thread-safe, and the calls should take about equally long. If they process fewer
    than `MIN_THREADED_SCALARS` array elements in total, all of them run in the calling thread.
    """
    is_large = total_elements >= MIN_THREADED_SCALARS
    threads = min(torch.get_num_threads(), len(jobs)) if is_large else 1

    def run_share(first: int) -> None:
        # Gradient recording is a setting of each thread.
        with torch.no_grad():
            for job in jobs[first::threads]:
                work(job)

    run_in_parallel([partial(run_share, first) for first in range(threads)])
