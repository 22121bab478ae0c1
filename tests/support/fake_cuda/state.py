"""The settings and counters of the device, and what each thread has selected."""

import os
import sys
import threading
import weakref
from collections import Counter

import torch

NAME = "gpu"
_FOLDER = os.path.dirname(__file__) + os.sep


class Gpu:
    """Settings and counters of the device.

    Attributes:
        count: "kernels" and the "bytes" that they read and write, also in replays; "captures" and
            "replays"; the synchronizations "wait", "to host" and "to device"; "uploads", which
            the host does not await; and the last three with " bytes".
        places: Synchronizations, by kind and line of the program.
        used, peak: Bytes in use, and their maximum since `reset`.
        capacity: The bytes in use beyond which an allocation fails.
        fraction: The same limit as `set_per_process_memory_fraction` gives it.
        crowded: Whether concurrent streams are slower than one.
        graphs: The graphs that are alive.
        free: For each device, the fraction of its memory that other programs leave free.
        touched: Indices of the devices on which tensors were made since `reset`.
    """

    name, used, free = "Fake GPU", 0, (1.0,)

    def configure(
        self,
        float64=True,
        tf32=False,
        jitter=0.0,
        reordered=False,
        atomic=False,
        devices=1,
        crowded=False,
    ):
        """`jitter` is a relative error of convolutions, as from another order of their sums."""
        self.atomic, self.free = atomic, [1.0] * devices
        self.float64, self.tf32, self.jitter = float64, tf32, jitter
        self.reordered, self.total_memory, self.graphs = reordered, 24 << 30, weakref.WeakSet()
        self.capacity, self.fraction, self.crowded = float("inf"), 1.0, crowded
        self.reset()

    def reset(self):
        self.count, self.places, self.peak = Counter(), Counter(), self.used
        self.touched = set()

    def note(self, kind, nbytes=0):
        if thread.capture is not None:
            if kind == "wait":
                raise RuntimeError("CUDA error: operation not permitted when stream is capturing")
            raise RuntimeError("Cannot copy between CPU and CUDA tensors during CUDA graph capture")
        self.count[kind] += 1
        self.count[f"{kind} bytes"] += nbytes
        if kind != "uploads":
            self.places[kind, _place()] += 1

    def take(self, nbytes):
        allowed = self.fraction * self.total_memory if self.fraction < 1 else self.capacity
        if nbytes > 0 and self.used + nbytes > min(allowed, self.capacity):
            raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {nbytes} bytes.")
        self.used += nbytes
        self.peak = max(self.peak, self.used)


class _Thread(threading.local):
    """The current device, each device's current stream, and the graph that is being captured."""

    def __init__(self):
        self.index, self.streams, self.capture = 0, {}, None


gpu, thread = Gpu(), _Thread()


def _place():
    frame = sys._getframe(2)
    while frame:
        name = frame.f_code.co_filename
        if not name.startswith(_FOLDER) and "site-packages" not in name and "<" not in name:
            return f"{'/'.join(name.split('/')[-2:])}:{frame.f_lineno}"
        frame = frame.f_back


def current_device():
    """Return the index of the thread's current device; threads begin with 0."""
    return thread.index


def exchange_device(index):
    before, thread.index = thread.index, index
    return before


def get_index(device):
    """Return the index of a device, which may be an index, a name, or None for the current one."""
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return current_device() if index is None else index
