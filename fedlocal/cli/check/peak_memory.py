"""Measure the peak memory that a piece of work adds on a device."""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Event, Thread

import psutil
import torch

from fedlocal.utils.memory import release_freed_memory

# Seconds between two readings on devices that keep no peak.
_INTERVAL = 0.005


@contextmanager
def track_peak_memory(device: torch.device) -> Iterator[Callable[[], int]]:
    """Track a device's memory; yield a function that returns its peak growth so far, in bytes.

    On CUDA these are the bytes of tensors. On a CPU the resident size of the process is sampled.
    """
    gc.collect()
    module = torch.get_device_module(device)
    if hasattr(module, "max_memory_allocated"):
        module.reset_peak_memory_stats(device)
        before = module.memory_allocated(device)
        yield lambda: module.max_memory_allocated(device) - before
        return
    release_freed_memory()
    process = psutil.Process()
    ended = Event()
    read = getattr(module, "current_allocated_memory", lambda: process.memory_info().rss)
    before = peak = read()

    def sample() -> None:
        nonlocal peak
        while not ended.wait(_INTERVAL):
            peak = max(peak, read())

    Thread(target=sample, daemon=True).start()
    try:
        yield lambda: peak - before
    finally:
        ended.set()
