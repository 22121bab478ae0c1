"""Find two uses of the same memory, one of them a write, that nothing orders."""

from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import as_strided


class RaceError(BaseException):
    """A real GPU might compute other numbers.

    It is no `Exception`, so that a program's fallback after an error cannot hide it.
    """


class Region(NamedTuple):
    """The entries of a storage that a tensor covers."""

    itemsize: int
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]

    def compute_bounds(self):
        last = sum((n - 1) * stride for n, stride in zip(self.shape, self.strides, strict=True))
        return self.offset * self.itemsize, (self.offset + last + 1) * self.itemsize

    def select_bytes(self, mask):
        size = self.itemsize
        strides = [stride * size for stride in self.strides]
        return as_strided(mask[self.offset * size :], (*self.shape, size), (*strides, 1))

    def overlaps(self, other):
        starts, ends = zip(self.compute_bounds(), other.compute_bounds(), strict=True)
        if max(starts) >= min(ends):
            return False
        # Columns of a matrix interleave, and share nothing.
        mask = np.zeros(max(ends), bool)
        self.select_bytes(mask)[...] = True
        return other.select_bytes(mask).any()


class Block:
    """Memory, with the latest uses by each stream; the region None is all of it."""

    def __init__(self, name):
        self.name, self.is_freed = name, False
        # By stream: its last launch that used the block; the same by region and kind of use.
        self.latest, self._uses = {}, {}

    def use(self, stream, region, is_write, user):
        """Note a use by the stream's last launch, which `user` names; raise if it races."""
        for other, launch in self.latest.items():
            if other is not stream and not stream.follows(other, launch):
                self._check_uses(other, stream, region, is_write, user)
        if stream not in self.latest or stream.is_awaited(self.latest[stream]):
            self._uses[stream] = {}
        self.latest[stream] = stream.launches
        self._uses[stream][region, is_write] = stream.launches, user

    def _check_uses(self, other, stream, region, is_write, user):
        for (used, was_write), (launch, earlier) in self._uses[other].items():
            if (is_write or was_write) and not stream.follows(other, launch):
                if region is None or used is None or region.overlaps(used):
                    verbs = "reads", "writes"
                    raise RaceError(
                        f"{user} on {stream} {verbs[is_write]} {self.name}, but does not wait for"
                        f" {earlier} on {other}, which {verbs[was_write]} it"
                    )


class Allocation(Block):
    """The memory of a storage. Once it is freed, its stream may take it for the next tensor.

    Attributes:
        stream: The stream that allocated it, or None in the pool of a graph.
        recorded: The streams that the allocator awaits before that, by `record_stream`.
    """

    def __init__(self, nbytes, stream):
        super().__init__(f"a tensor of {nbytes} bytes")
        self.nbytes, self.stream, self.recorded = nbytes, stream, set()
        if stream is None or not nbytes:
            return
        while stream.freed:
            freed = stream.freed.pop()
            if user := freed.find_other_user():
                raise RaceError(
                    f"{stream} may reuse {freed.name}, which was freed while {user} still uses it;"
                    " keep the tensor until the streams join, or call record_stream"
                )
        # Work that the stream has queued may still use the memory's previous tensor.
        self.use(stream, None, True, "its allocation")

    def find_other_user(self):
        """Return a stream that may still use the memory, unknown to the allocator; or None."""
        for other, launch in self.latest.items():
            if other not in self.recorded and not self.stream.follows(other, launch):
                return other
        return None

    def free(self):
        self.is_freed = True
        if self.stream is not None and self.find_other_user():
            self.stream.freed.append(self)
