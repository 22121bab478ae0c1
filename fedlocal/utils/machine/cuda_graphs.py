"""Capture functions as CUDA graphs, and replay them on a stream of their own."""

import gc
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from weakref import WeakValueDictionary

import torch


class CaptureFailed(Exception):
    """Raised if a function cannot be captured as a CUDA graph; its stream is then unusable."""


class _Graphs(list[Any]):
    """The graphs that were captured on one stream, which must be destroyed together.

    Destroying one frees the cuBLAS workspace of all. Torch has only 32 streams, so several runs may
    have the same one.
    """


_GRAPHS_BY_STREAM = WeakValueDictionary[Hashable, _Graphs]()


class GraphStream:
    """A stream with its own memory pool, whose graphs may overlap with those of other streams.

    Its methods order it against the caller's stream, and none makes the host wait for a replay.

    Attributes:
        pool_bytes: Memory that the captures have reserved.
    """

    def __init__(self, device: torch.device) -> None:
        self._cuda: Any = torch.get_device_module(device)
        self._device = device
        self._stream = self._cuda.Stream(device)
        self._pool = self._cuda.graph_pool_handle()
        self._graphs = _GRAPHS_BY_STREAM.setdefault(self._stream, _Graphs())
        self.pool_bytes = 0

    def capture(self, function: Callable[[], object]) -> Callable[[], None]:
        """Capture a function that reads and writes static tensors, and return its graph's replay.

        The function is called once before, so that libraries choose their algorithms and allocate
        the workspaces of this stream.

        Raises:
            CaptureFailed: The function raises an error, or does what a graph cannot hold.
        """
        cuda = self._cuda
        cuda.empty_cache()
        before = cuda.memory_reserved(self._device)
        self.fork()
        with cuda.stream(self._stream):
            try:
                function()
                # A capture cannot free cached memory.
                cuda.empty_cache()
                with self._record_graph(self._pool) as graph:
                    function()
            except Exception as error:
                # A failed capture leaves torch's generator unusable until the next capture ends.
                with suppress(RuntimeError), self._record_graph(None):
                    torch.zeros(1, device=self._device)
                raise CaptureFailed(str(error) or type(error).__name__) from error
            finally:
                self._stream.synchronize()
        self.pool_bytes += cuda.memory_reserved(self._device) - before
        return graph.replay

    def run(self, replay: Callable[[], None]) -> None:
        """Replay a graph of this stream once, in order with the work of the caller's stream."""
        self.fork()
        try:
            self.launch(replay)
        finally:
            self.join()

    def fork(self) -> None:
        """Let this stream wait for the caller's work so far, such as the inputs of a graph."""
        self._stream.wait_stream(self._cuda.current_stream(self._device))

    def launch(self, replay: Callable[[], None], times: int = 1) -> None:
        """Replay a graph of this stream, between a `fork` and a `join`."""
        caller = self._cuda.current_stream(self._device)
        self._cuda.set_stream(self._stream)
        try:
            for _ in range(times):
                replay()
        finally:
            self._cuda.set_stream(caller)

    def join(self) -> None:
        """Let the caller's stream wait for this stream's work so far."""
        self._cuda.current_stream(self._device).wait_stream(self._stream)

    @contextmanager
    def _record_graph(self, pool: Any) -> Iterator[Any]:
        """Record the enclosed work of the current stream, and yield its graph."""
        graph = self._cuda.CUDAGraph()
        self._graphs.append(graph)
        # Freeing an earlier run's graph during a capture would break the capture.
        was_collecting = gc.isenabled()
        gc.disable()
        try:
            # Other threads, such as those of trackers, may use the GPU meanwhile.
            graph.capture_begin(pool, capture_error_mode="thread_local")
            try:
                yield graph
            finally:
                graph.capture_end()
        finally:
            if was_collecting:
                gc.enable()
