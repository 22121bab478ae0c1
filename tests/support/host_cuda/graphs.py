"""Record the kernels of a CUDA graph, and replay them on the same addresses."""

from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.cuda import CUDAGraph

from tests.support.host_cuda.tensors import copy_tensors


class Recording:
    """The kernels of one graph, with CPU views of their outputs."""

    active: Recording | None = None

    def __init__(self) -> None:
        self._kernels: list[tuple[Callable[[], Any], Any]] = []
        self._saved: list[tuple[Tensor, Tensor]] = []

    def add_kernel(self, compute: Callable[[], Any], outputs: Any) -> None:
        self._kernels.append((compute, outputs))

    def save_values(self, tensors: list[Tensor]) -> None:
        self._saved += [(tensor, tensor.clone()) for tensor in tensors if tensor.numel()]

    def restore_values(self) -> None:
        """Undo the kernels' writes, because a real capture computes nothing."""
        while self._saved:
            copy_tensors(*self._saved.pop())

    def replay_kernels(self) -> None:
        for compute, outputs in self._kernels:
            copy_tensors(outputs, compute())


def patch_graphs() -> None:
    original_begin = CUDAGraph.capture_begin
    original_end = CUDAGraph.capture_end
    original_replay = CUDAGraph.replay

    def begin_capture(graph: CUDAGraph, *args: Any, **kwargs: Any) -> None:
        original_begin(graph, *args, **kwargs)
        Recording.active = graph.recording = Recording()

    def end_capture(graph: CUDAGraph) -> None:
        Recording.active = None
        graph.recording.restore_values()
        original_end(graph)

    def replay_graph(graph: CUDAGraph) -> None:
        original_replay(graph)
        graph.recording.replay_kernels()

    CUDAGraph.capture_begin = begin_capture
    CUDAGraph.capture_end = end_capture
    CUDAGraph.replay = replay_graph
