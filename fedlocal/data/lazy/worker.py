"""The side of a `Prefetcher` that runs in a worker process."""

import gc
import multiprocessing
import os
import signal
import threading
from multiprocessing.reduction import ForkingPickler
from typing import Any

from torch.utils.data import Dataset, get_worker_info

from fedlocal.data.lazy.examples import BatchRequest, LazyExamples
from fedlocal.utils.interrupt import SCHEDULER_SIGNALS

# The number of a queue, the index of a request in it, and the request; None lets a worker idle.
ReadTask = tuple[int, int, BatchRequest] | None


class WorkerFailure(str):
    """The `repr` of an exception in a worker, which is sent back in place of a batch."""


class WorkerDataset(Dataset[Any]):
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
            return bytes(
                ForkingPickler.dumps((queue_id, position, request.read_from(self.examples)))
            )
        except Exception as error:
            return bytes(ForkingPickler.dumps((queue_id, position, WorkerFailure(repr(error)))))


def collate_identity(result: Any) -> Any:
    """Return a worker's result unchanged; the default `collate_fn` would convert it."""
    return result


def set_up_worker(worker: int) -> None:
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
