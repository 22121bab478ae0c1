"""The memory of the device, the pools of its graphs, and the host's pinned memory."""

import weakref

import torch

from tests.support.fake_cuda.state import get_index, gpu, thread

_sizes, _pinned = {}, weakref.WeakValueDictionary()
_empty = torch.empty


def track_storage(held):
    storage = held.untyped_storage()
    if id(storage) not in _sizes:
        owner = thread.capture.pool if thread.capture else gpu
        owner.take(storage.nbytes())
        _sizes[id(storage)] = storage.nbytes()
        weakref.finalize(storage, _free, id(storage), owner).atexit = False


def _free(key, owner):
    owner.take(-_sizes.pop(key))


class Pool:
    """Memory of graphs: it grows to the peak of their captures."""

    def __init__(self):
        self.used, self.size = 0, [0]
        weakref.finalize(self, lambda size: gpu.take(-size[0]), self.size).atexit = False

    def take(self, nbytes):
        growth = max(0, self.used + nbytes - self.size[0])
        gpu.take(growth)
        self.size[0] += growth
        self.used += nbytes


def mem_get_info(device=None):
    available = min(gpu.free[get_index(device)] * gpu.total_memory, gpu.capacity)
    return max(0, int(available) - gpu.used), gpu.total_memory


def empty(*size, pin_memory=False, **options):
    """`torch.empty`; torch cannot pin memory for a device that is written in Python."""
    made = _empty(*size, **options)
    if pin_memory:
        _pinned[id(made.untyped_storage())] = made.untyped_storage()
    return made


def pin_memory(tensor):
    return empty(tensor.shape, dtype=tensor.dtype, pin_memory=True).copy_(tensor)


def is_pinned(tensor):
    return tensor.is_cpu and id(tensor.untyped_storage()) in _pinned
