"""Streams and events: which work is ordered after which, and when it ends.

Every kernel is computed at once. Its stream only notes what a real GPU would guarantee of it.
"""

from collections import Counter
from contextlib import contextmanager

from tests.support.fake_cuda.races import Block
from tests.support.fake_cuda.state import exchange_device, get_index, gpu, thread

# Torch hands out the streams of a fixed pool in turn.
POOL_SIZE = 32
KERNEL_MILLISECONDS, BYTES_PER_MILLISECOND = 0.005, 1e9
# On a crowded device, work beside that of another stream takes this many times as long.
CROWDING = 2


class Clock:
    """A vector clock: how many launches of each stream have ended, and the time by which."""

    def __init__(self):
        self.ended, self.time = {}, 0.0

    def join(self, other):
        for stream, launches in other.ended.items():
            if launches > self.ended.get(stream, 0):
                self.ended[stream] = launches
        self.time = max(self.time, other.time)


# The work that the host has awaited; all later work comes after it.
host = Clock()
# The streams by device and number, of which 0 is the default stream; the calls of `Stream`.
_streams, _requests = {}, Counter()


class Stream:
    """`torch.cuda.Stream`; it belongs to the device that is current when it is made.

    Attributes:
        launches: How many kernels and replays it has been given.
        workspace: The scratch memory of cuBLAS on this stream, whose address graphs keep.
        freed: Its allocations that were freed while other streams used them.
    """

    def __new__(cls, device=None):
        index = get_index(device)
        _requests[index] += 1
        return _get_stream(index, 1 + (_requests[index] - 1) % POOL_SIZE)

    def __repr__(self):
        return f"stream {self.number}" if self.number else "the default stream"

    def launch(self, name, work, uses):
        """Queue work, which has a count of "kernels" and of "bytes"; raise if its uses race."""
        clock = self.clock
        start = max(clock.time, host.time)
        duration = work["kernels"] * KERNEL_MILLISECONDS + work["bytes"] / BYTES_PER_MILLISECOND
        if gpu.crowded and (others := self._list_concurrent()):
            start = max(start, *(other.clock.time for other in others))
            duration *= CROWDING
        clock.time = start + duration
        self.launches = clock.ended[self] = self.launches + 1
        for block, region, is_write in uses:
            block.use(self, region, is_write, name)

    def free_workspace(self):
        self.workspace.is_freed = True
        self.workspace = Block(self.workspace.name)

    def is_awaited(self, launches):
        """Return whether the host has awaited that many launches of this stream."""
        return launches <= host.ended.get(self, 0)

    def follows(self, other, launches):
        """Return whether new work of this stream comes after that many launches of another."""
        return (
            launches <= self.clock.ended.get(other, 0)
            or other is self
            or other.is_awaited(launches)
        )

    def _list_concurrent(self):
        streams = (one for one in _streams.values() if one.index == self.index)
        return [one for one in streams if not self.follows(one, one.launches)]

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        if event.clock is not None:
            self.clock.join(event.clock)

    def wait_stream(self, stream):
        assert self.index == stream.index
        self.wait_event(stream.record_event())

    def synchronize(self):
        gpu.note("wait")
        host.join(self.clock)

    def query(self):
        self.synchronize()
        return True


class Event:
    """`torch.cuda.Event`."""

    def __init__(self, enable_timing=False, blocking=False):
        self.is_timed, self.clock = enable_timing, None

    def record(self, stream=None):
        stream = stream or current_stream()
        if thread.capture is not None and thread.capture.stream is stream:
            raise NotImplementedError("the simulated GPU captures no events")
        self.clock = Clock()
        self.clock.join(stream.clock)
        self.clock.time = max(self.clock.time, host.time)

    def wait(self, stream=None):
        (stream or current_stream()).wait_event(self)

    def synchronize(self):
        gpu.note("wait")
        if self.clock is not None:
            host.join(self.clock)

    def query(self):
        self.synchronize()
        return True

    def elapsed_time(self, end_event):
        for event in (self, end_event):
            if not event.is_timed or event.clock is None:
                raise ValueError("Both events must be recorded, with 'enable_timing=True'.")
            if not all(stream.is_awaited(n) for stream, n in event.clock.ended.items()):
                raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return end_event.clock.time - self.clock.time


def _get_stream(index, number):
    if (index, number) not in _streams:
        made = _streams[index, number] = object.__new__(Stream)
        made.index, made.number, made.launches, made.clock = index, number, 0, Clock()
        made.workspace, made.freed = Block(f"the workspace of {made}"), []
    return _streams[index, number]


def default_stream(device=None):
    return _get_stream(get_index(device), 0)


def current_stream(device=None):
    index = get_index(device)
    return thread.streams.get(index) or _get_stream(index, 0)


def set_stream(stream):
    """Make a stream the current one, and its device too."""
    thread.streams[stream.index] = stream
    exchange_device(stream.index)


@contextmanager
def use_stream(stream):
    if stream is None:
        yield
        return
    before = current_stream(stream.index), current_stream()
    set_stream(stream)
    try:
        yield
    finally:
        for one in before:
            set_stream(one)


def synchronize(device=None):
    gpu.note("wait")
    for stream in _streams.values():
        if stream.index == get_index(device):
            host.join(stream.clock)


def reset_streams():
    """End all work, and begin again with the time, the pool and the default streams."""
    for stream in _streams.values():
        host.join(stream.clock)
        stream.clock = Clock()
    host.time = 0.0
    _requests.clear()
    thread.streams.clear()
