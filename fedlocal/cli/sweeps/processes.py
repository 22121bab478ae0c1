"""Run the jobs of a sweep in parallel, each in a separate process."""

import os
import signal
import sys
import warnings
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from multiprocessing import get_context, parent_process
from multiprocessing.connection import Connection, wait
from threading import Thread
from typing import Any, NamedTuple

# Forked jobs inherit these imports, which take four CPU seconds. Torch itself imports
# `distributed.tensor` for the first trace.
import torch.distributed.tensor  # noqa: F401

import fedlocal.builders.run
import fedlocal.cli.sweeps.stacked
import fedlocal.jobs.run
import fedlocal.report.show  # noqa: F401
from fedlocal.runtime.thread_count import divide_threads_among_processes
from fedlocal.utils.machine.device import (
    MEMORY_SHARE_VARIABLE,
    GpuPool,
    GpuShare,
    measure_free_gpu_fractions,
)
from fedlocal.utils.machine.interrupt import INTERRUPT_SIGNALS, Interrupted, defer_signals

# A job takes the list of deferred signals, which may grow while the job runs.
type Job[T] = Callable[[list[int]], T]

# Interval between two checks for a signal.
POLL_SECONDS = 0.5


class _RunningJob(NamedTuple):
    """A sweep job that is running in a child process.

    Attributes:
        number: Index of the job.
        process: The child process.
        gpu: The job's GPU and share of its memory; None if no GPU is assigned.
    """

    number: int
    process: Any
    gpu: GpuShare | None


def run_in_processes[T](
    jobs: Sequence[Job[T]],
    num_parallel: int,
    on_killed: Callable[[int, int], T],
    assigns_gpus: bool = True,
) -> list[T]:
    """Run each job in its own forked process, and return the results in the jobs' order.

    Args:
        jobs: Functions that are started in this order. Each gets a list to which the interrupt
            signals of its process are appended.
        num_parallel: Number of parallel jobs, each with its share of the cores and GPU memory.
        on_killed: Returns the result of a killed job, given its index and exit code.
        assigns_gpus: Whether each job gets the least busy GPU, for a `device` without an index.

    Raises:
        Interrupted: A signal arrived, and the jobs that ran have ended because of it.
    """

    def run_with_share(job: Job[T], gpu: GpuShare | None, signals: list[int]) -> T:
        divide_threads_among_processes(num_parallel)
        # If `device` has an index, all jobs may be on that GPU.
        os.environ[MEMORY_SHARE_VARIABLE] = str(1 / num_parallel)
        os.environ.update(gpu.to_environment() if gpu else {})
        return job(signals)

    waiting = deque(range(len(jobs)))
    results = dict[int, T]()
    running = dict[Connection, _RunningJob]()
    with defer_signals() as deferred_signals:
        gpus = _create_gpu_pool(min(num_parallel, len(jobs))) if assigns_gpus else None
        try:
            while running or waiting:
                while waiting and len(running) < num_parallel:
                    index = waiting.popleft()
                    gpu = gpus and gpus.choose_share(one.gpu for one in running.values() if one.gpu)
                    pipe, process = _start_process(partial(run_with_share, jobs[index], gpu))
                    running[pipe] = _RunningJob(index, process, gpu)
                ready = wait([*running], POLL_SECONDS)
                for pipe in [one for one in running if one in ready]:
                    index, process, _ = running.pop(pipe)
                    try:
                        results[index] = pipe.recv()
                    except EOFError:
                        process.join()
                        if not deferred_signals:
                            results[index] = on_killed(index, process.exitcode)
                if deferred_signals:
                    waiting.clear()
                    for one in running.values():
                        one.process.terminate()
        finally:
            # After a second signal.
            for one in running.values():
                one.process.kill()
    if deferred_signals:
        done = f"with {len(results)} of {len(jobs)} processes finished"
        raise Interrupted(done, None, deferred_signals[0])
    return [results[index] for index in range(len(jobs))]


def _create_gpu_pool(num_parallel: int) -> GpuPool | None:
    """Return a pool of the machine's GPUs for `num_parallel` parallel jobs; None without GPUs.

    A child process queries them, because this process must not initialize the GPU driver.
    """

    def measure(_: list[int]) -> list[float]:
        with warnings.catch_warnings(action="ignore"):
            return measure_free_gpu_fractions()

    pipe, process = _start_process(measure)
    try:
        free = pipe.recv()
    except EOFError:
        # The jobs will report what is wrong with the GPUs.
        free = []
    # Its memory on the GPUs is free once it has ended.
    process.join()
    return GpuPool(free, num_parallel) if free else None


def _start_process(job: Job[Any]) -> tuple[Connection, Any]:
    """Start a job; return the pipe that gets its result, and its process."""
    context = get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=_run_child_job, args=(job, sender))
    process.start()
    # Else there would be no end of file when the process dies.
    sender.close()
    return receiver, process


def _run_child_job(job: Job[Any], pipe: Connection) -> None:
    """Run a job in this child process, and send its result to the parent through `pipe`.

    Interrupt signals are collected in a list that the job gets. If the job stops for one, the
    process exits without a result. It also exits when its parent dies.
    """

    def exit_with_parent(parent: Any) -> None:
        parent.join()
        os._exit(1)

    Thread(target=exit_with_parent, args=[parent_process()], daemon=True).start()
    deferred_signals: list[int] = []
    for number in INTERRUPT_SIGNALS:
        # A terminal and a cluster's scheduler may signal all processes, and the parent once more.
        signal.signal(number, lambda number, frame: deferred_signals.append(number))
    # Several progress bars would overwrite one another.
    os.environ["TTY_COMPATIBLE"] = "0"
    try:
        pipe.send(job(deferred_signals))
    except Interrupted as stop:
        sys.exit(stop.code)
