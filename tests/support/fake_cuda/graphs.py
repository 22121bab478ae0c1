"""CUDA graphs: a capture records operations, and a replay repeats them without Python."""

import weakref
from collections import Counter
from contextlib import contextmanager
from functools import cache

from torch import Tensor

from tests.support.fake_cuda.memory import Pool, list_uses, track_results
from tests.support.fake_cuda.operations import (
    count_work,
    describe_operation,
    list_accessed,
    list_tensors,
    list_written,
    map_nested,
)
from tests.support.fake_cuda.races import RaceError
from tests.support.fake_cuda.state import gpu, thread
from tests.support.fake_cuda.streams import Stream, current_stream, synchronize, use_stream

_pools = weakref.WeakValueDictionary()


class Slot(int):
    """A tensor that a graph makes."""


class Graph:
    """`torch.cuda.CUDAGraph`."""

    def __init__(self):
        self.steps, self.made, self.slots, self.overwritten = [], [], {}, []
        self.work, self.pool, self.stream = Counter(), None, None
        self.uses, self.workspace, self._destroy = set(), None, lambda: None
        gpu.graphs.add(self)

    def capture_begin(self, pool=None, capture_error_mode="global"):
        if not current_stream().number:
            raise RuntimeError("CUDA graphs must be captured on a non-default stream.")
        if thread.capture is not None:
            raise RuntimeError("CUDA error: operation not permitted when stream is capturing")
        gpu.count["captures"] += 1
        self.pool, self.stream = _pools.setdefault(pool or object(), Pool()), current_stream()
        self.workspace = self.stream.workspace
        self.uses |= {(self.pool, None, True), (self.workspace, None, True)}
        self._destroy = weakref.finalize(self, _free_workspace, self.stream, gpu.graphs)
        thread.capture = self

    def capture_end(self):
        if thread.capture is not self or current_stream() is not self.stream:
            raise RuntimeError("Capture must end on the same stream it began on.")
        thread.capture = None
        self.undo()
        self.uses = {use for use in self.uses if not use[0].is_freed}

    def _slot_of(self, t):
        slot = self.slots.get(id(t))
        return slot if slot is not None and self.made[slot]() is t else t

    def _new(self, t):
        if not isinstance(slot := self._slot_of(t), Slot):
            slot = self.slots[id(t)] = Slot(len(self.made))
            self.made.append(weakref.ref(t))
        return slot

    def add(self, operation, call, given, named):
        self.overwritten += [(t.detach(), t.clone()) for t in list_written(operation, given, named)]
        arguments = map_nested(self._slot_of, (given, named))
        result = call(given, named)
        track_results(operation, given, named, result, self.stream)
        self.steps.append((call, arguments, [self._new(t) for t in list_tensors(result)]))
        count_work(self.work, operation, given, named, result)
        if describe_operation(operation).has_kernel:
            self.uses.update(list_uses(*list_accessed(operation, given, named, result)))
        return result

    def undo(self):
        """Restore what the capture has written to."""
        while self.overwritten:
            Tensor.copy_(*self.overwritten.pop())

    def replay(self):
        if self.workspace.is_freed:
            raise RaceError(
                f"destroying a graph has freed {self.workspace.name}, which this one uses"
            )
        gpu.count.update(self.work, replays=1)
        current_stream(self.stream.index).launch("a replay", self.work, self.uses)
        values = {}
        for call, arguments, slots in self.steps:
            made = list_tensors(call(*map_nested(values.__getitem__, arguments, Slot)))
            values.update(zip(slots, made, strict=True))
        for slot, reference in enumerate(self.made):
            t = reference()
            if t is not None and t.data_ptr() != values[slot].data_ptr() and 0 not in t.stride():
                t.copy_(values[slot])

    def reset(self):
        self.steps = self.pool = self.uses = None
        self._destroy()


def _free_workspace(stream, graphs):
    # The garbage of an earlier test must not disturb this one.
    if graphs is gpu.graphs:
        stream.free_workspace()


@contextmanager
def capture_graph(cuda_graph, pool=None, stream=None, capture_error_mode="global"):
    """`torch.cuda.graph`."""
    synchronize()
    with use_stream(stream or _get_default_capture_stream()):
        cuda_graph.capture_begin(pool, capture_error_mode)
        try:
            yield
        finally:
            cuda_graph.capture_end()


@cache
def _get_default_capture_stream():
    """Torch makes this stream once in a process, whichever device is current later."""
    return Stream(0)
