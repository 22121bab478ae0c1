"""The memory of the device, the pools of its graphs, and the host's pinned memory."""

import weakref

import torch

from tests.support.fake_cuda.operations import describe_operation, list_tensors, list_written
from tests.support.fake_cuda.races import Allocation, Block, Region
from tests.support.fake_cuda.state import get_index, gpu, thread

# Both are by the id of a storage.
_allocations, _pinned = {}, weakref.WeakValueDictionary()
_empty = torch.empty


def track_storage(held, stream):
    """Allocate the storage of a tensor on a stream, unless the device has it already."""
    storage = held.untyped_storage()
    if id(storage) not in _allocations:
        is_captured = thread.capture is not None and thread.capture.stream is stream
        allocation = Allocation(storage.nbytes(), None if is_captured else stream)
        owner = thread.capture.pool if is_captured else gpu
        owner.take(allocation.nbytes)
        _allocations[id(storage)] = allocation
        weakref.finalize(storage, _free, id(storage), owner).atexit = False


def track_results(operation, given, named, result, stream):
    """Allocate the results of an operation, but not an argument that it returns."""
    if describe_operation(operation).is_view:
        return
    written = set(map(id, list_written(operation, given, named)))
    for held in list_tensors(result):
        if id(held) not in written:
            track_storage(held, stream)


def _free(key, owner):
    allocation = _allocations.pop(key)
    allocation.free()
    owner.take(-allocation.nbytes)


def find_allocation(held):
    """Return the allocation of a tensor, or None if it is on the host."""
    return _allocations.get(id(held.untyped_storage()))


def list_uses(read, written):
    """Return the block, the region, and whether it is written, for each tensor of the device."""
    return [
        (block, Region(t.itemsize, t.storage_offset(), t.shape, t.stride()), is_write)
        for is_write, tensors in ((False, read), (True, written))
        for t in tensors
        if t.numel() and (block := find_allocation(t))
    ]


class Pool(Block):
    """Memory of graphs: it grows to the peak of their captures."""

    def __init__(self):
        super().__init__("the pool of its graph")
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
