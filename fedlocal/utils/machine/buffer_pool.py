"""Reuse memory buffers in a run that trains many large clients in turn on a CPU.

torch asks for aligned memory, and glibc cannot reuse a freed block for an aligned one of the same
size while small blocks next to it are in use. So long-lived tensors among short-lived ones take
more than twice their size. A pool keeps them out of the heap, without the cost of fresh pages for
each, and returns the holes that remain in the heap to the system.
"""

import mmap
import weakref
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import prod

import numpy as np
import psutil
import torch
from torch import Tensor

from fedlocal.utils.machine.memory import release_freed_memory

# Bytes from which a tensor gets a buffer of the pool.
MIN_POOLED_BYTES = 1 << 17
# Free buffers of one size that are kept.
MAX_SPARE_BUFFERS = 16
# Growth in resident bytes that triggers a heap trim. Faulting the pages back in takes time.
HEAP_SLACK_BYTES = 64 << 20
# Bytes of trained models after which the process is measured again.
MEASUREMENT_INTERVAL_BYTES = 16 << 20
# Measurements after a trim that set the next limit, which then covers the memory that is reused.
SETTLING_MEASUREMENTS = 3

# The pools that serve `allocate_tensor`, in all threads.
_ACTIVE_POOLS: list[BufferPool] = []


class BufferPool:
    """A pool of memory blocks for large CPU tensors; a block is reused once no tensor uses it."""

    def __init__(self) -> None:
        self._mapped_bytes = 0
        self._trained_bytes = 0
        self._process = psutil.Process()
        # The first check returns what the trials and the tracing before it have left.
        self._settling = 0
        self._limit = 0
        self._free: dict[int, list[mmap.mmap]] = defaultdict(list)
        # The buffers in use, by address and size.
        self._used = weakref.WeakValueDictionary[tuple[int, int], np.ndarray]()

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Make `allocate_tensor` allocate from this pool inside the context."""
        _ACTIVE_POOLS.append(self)
        try:
            yield
        finally:
            _ACTIVE_POOLS.remove(self)

    def ensure_pooled(self, tensor: Tensor) -> Tensor:
        """Return a tensor itself if it fills a buffer of the pool, and otherwise a `copy`."""
        is_pooled = tensor.is_cpu and (tensor.data_ptr(), tensor.nbytes) in self._used
        return tensor if is_pooled and tensor.is_contiguous() else self.copy(tensor)

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a contiguous copy on the same device; a large CPU tensor uses pooled memory."""
        if not tensor.is_cpu or tensor.nbytes < MIN_POOLED_BYTES:
            return tensor.clone(memory_format=torch.contiguous_format)
        return self.allocate(tensor.shape, tensor.dtype).copy_(tensor)

    def allocate(self, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        """Return an uninitialized tensor in the buffer that was freed last."""
        nbytes = prod(shape) * dtype.itemsize
        try:
            buffer = self._free[nbytes].pop()
        except IndexError:
            self._mapped_bytes += nbytes
            buffer = _create_anonymous_mmap(nbytes)
        # The storage of the tensor, and of every view of it, keeps this array alive.
        array = np.frombuffer(buffer, np.uint8)
        weakref.finalize(array, BufferPool._recycle, weakref.ref(self), buffer).atexit = False
        tensor = torch.from_numpy(array).view(dtype).view(shape)
        self._used[tensor.data_ptr(), nbytes] = array
        return tensor

    def trim_heap(self, nbytes: int) -> None:
        """Release free heap memory if the heap has grown.

        `nbytes` is the size of the models trained since the last call; it paces the measurements.
        """
        self._trained_bytes += nbytes
        if self._trained_bytes < MEASUREMENT_INTERVAL_BYTES:
            return
        self._trained_bytes = 0
        used = self._process.memory_info().rss - self._mapped_bytes
        if self._settling:
            self._settling -= 1
            self._limit = max(self._limit, used + HEAP_SLACK_BYTES)
        elif used > self._limit:
            release_freed_memory()
            self._settling = SETTLING_MEASUREMENTS
            self._limit = 0

    @staticmethod
    def _recycle(reference: weakref.ref[BufferPool], buffer: mmap.mmap) -> None:
        """Keep a freed buffer for reuse, unless its pool has enough of them or no longer exists."""
        if (pool := reference()) is None:
            return
        if len(free := pool._free[len(buffer)]) < MAX_SPARE_BUFFERS:
            free.append(buffer)
        else:
            pool._mapped_bytes -= len(buffer)


def allocate_tensor(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return an uninitialized CPU tensor, reusing memory of the active `BufferPool`, if any."""
    pool = next(reversed(_ACTIVE_POOLS), None)
    return pool.allocate(shape, dtype) if pool else torch.empty(shape, dtype=dtype, device="cpu")


def remap_if_all_zero(tensor: Tensor) -> Tensor:
    """Return a large all-zero CPU tensor as a copy that takes no physical memory until written to.

    The copy is backed by a fresh anonymous memory map. A tensor that is small, has a nonzero value
    or is not on the CPU is returned unchanged.
    """
    if not tensor.is_cpu or tensor.nbytes < MIN_POOLED_BYTES or tensor.any():
        return tensor
    array = np.frombuffer(_create_anonymous_mmap(tensor.nbytes), np.uint8)
    return torch.from_numpy(array).view(tensor.dtype).view(tensor.shape)


def _create_anonymous_mmap(nbytes: int) -> mmap.mmap:
    """Map anonymous zero-filled memory, which a forked process does not share."""
    return mmap.mmap(-1, nbytes, access=mmap.ACCESS_COPY)
