"""Reuse memory buffers in a run that trains many large clients in turn on a CPU.

torch asks for aligned memory, and glibc cannot reuse a freed block for an aligned one of the same
size while small blocks next to it are in use. So long-lived tensors among short-lived ones take
more than twice their size. A pool keeps them out of the heap, without the cost of fresh pages for
each, and returns the holes that remain in the heap to the system.
"""

import mmap
import weakref
from collections import defaultdict

import numpy as np
import psutil
import torch
from torch import Tensor

from fedlocal.utils.memory import return_freed

# Bytes from which a tensor gets a buffer of the pool.
SMALLEST = 1 << 17
# Free buffers of one size that are kept.
SPARE = 16
# Growth of the process at which the heap's holes are returned. Pages that come back take time.
SLACK = 64 << 20
# Bytes of trained models after which the process is measured again.
MEASURED_AFTER = 16 << 20
# Measurements after a trim that set the next limit, which then covers the memory that is reused.
SETTLING = 3


class BufferPool:
    """Buffers that are reused once no tensor refers to them, so no tensor is ever overwritten."""

    def __init__(self) -> None:
        self._mapped, self._trained, self._process = 0, 0, psutil.Process()
        # The first check returns what the trials and the tracing before it have left.
        self._settling, self._limit = 0, 0
        self._free: dict[int, list[mmap.mmap]] = defaultdict(list)

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a contiguous copy of a tensor, on the same device."""
        if not tensor.is_cpu or tensor.nbytes < SMALLEST:
            return tensor.clone(memory_format=torch.contiguous_format)
        free = self._free[tensor.nbytes]
        buffer = free.pop() if free else self._new(tensor.nbytes)
        # The storage of the copy, and of every view of it, keeps this array alive.
        array = np.frombuffer(buffer, np.uint8)
        weakref.finalize(array, _give_back, weakref.ref(self), buffer).atexit = False
        return torch.from_numpy(array).view(tensor.dtype).view(tensor.shape).copy_(tensor)

    def trim_heap(self, trained: int) -> None:
        """Release free heap memory if the heap has grown; `trained` is the model bytes trained."""
        self._trained += trained
        if self._trained < MEASURED_AFTER:
            return
        self._trained = 0
        used = self._process.memory_info().rss - self._mapped
        if self._settling:
            self._settling, self._limit = self._settling - 1, max(self._limit, used + SLACK)
        elif used > self._limit:
            return_freed()
            self._settling, self._limit = SETTLING, 0

    def give_back(self, buffer: mmap.mmap) -> None:
        """Keep an unused buffer for reuse, or release it to the system."""
        if len(free := self._free[len(buffer)]) < SPARE:
            free.append(buffer)
        else:
            self._mapped -= len(buffer)

    def _new(self, nbytes: int) -> mmap.mmap:
        self._mapped += nbytes
        return _pages(nbytes)


def without_zero_pages(tensor: Tensor) -> Tensor:
    """Return an equal tensor; a large one of zeros takes no memory unless it is written to."""
    if not tensor.is_cpu or tensor.nbytes < SMALLEST or tensor.any():
        return tensor
    array = np.frombuffer(_pages(tensor.nbytes), np.uint8)
    return torch.from_numpy(array).view(tensor.dtype).view(tensor.shape)


def _pages(nbytes: int) -> mmap.mmap:
    """Return zeros from the system, which a forked process does not share."""
    return mmap.mmap(-1, nbytes, access=mmap.ACCESS_COPY)


def _give_back(pool: "weakref.ref[BufferPool]", buffer: mmap.mmap) -> None:
    if (alive := pool()) is not None:
        alive.give_back(buffer)
