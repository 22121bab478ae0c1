"""Local steps as replays of a CUDA graph, so that the host launches one graph for each step.

A graph holds one step. It reads its arguments from buffers and writes the next state back to them,
so it serves every client, round and number of steps. Nothing that a graph allocates outlives its
replay, which lets all graphs of a run share one memory pool.
"""

import gc
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from itertools import compress
from threading import Lock
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedlocal.runtime.tracing.device_step import TracedGpuStep
from fedlocal.runtime.tracing.trace import shorten_error
from fedlocal.runtime.tracing.traced_function import TracedFunction
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import Tree, iter_leaf_rows, leaves, take, unflatten_like

log = get_logger(__name__)

# Maximum graphs per run; steps of further shapes are not captured. Most runs have one to three.
MAX_GRAPHS = 32
# Share of an entry's change by which the first replay may differ from the step.
_REPLAY_TOLERANCE = 0.01


def supports_cuda_graphs(device: torch.device) -> bool:
    """Return whether steps on a device can be captured as CUDA graphs."""
    return hasattr(torch.get_device_module(device), "CUDAGraph")


class _CapturedStep(NamedTuple):
    """A local step captured as a CUDA graph.

    Attributes:
        replay: Launches the graph.
        buffers: The static input tensor of each argument.
    """

    replay: Callable[[], None]
    buffers: list[Tensor]


class CudaGraphStepLoop:
    """Callable that runs a sequence of local training steps by replaying a CUDA graph per step.

    If the step cannot be captured, it falls back to the ordinary loop, `TracedFunction.scan`.

    Attributes:
        obstacle: Why a step was not captured as a CUDA graph; "" if all could be.
    """

    def __init__(self, step: TracedFunction, device: torch.device) -> None:
        self._step = step
        self._device = device
        self._cuda: Any = torch.get_device_module(device)
        self._graphs: dict[Hashable, _CapturedStep] = {}
        # Graphs run one after another, and share the buffers that have the same shape.
        self._buffers: dict[Hashable, Tensor] = {}
        self._lock = Lock()
        self._pool = self._stream = None
        self._has_failed = False
        self.obstacle = ""

    @property
    def is_used(self) -> bool:
        """True if at least one step is captured."""
        return bool(self._graphs)

    @torch.no_grad()
    def __call__(self, state: Tree, per_step: Tree, shared: Tree) -> Tree:
        """Take one step per row of `per_step`, and return the final state in new tensors.

        `shared` holds the inputs that are the same in every step. All tensors must be contiguous.
        """
        trees = state, take(per_step, 0), shared
        step, is_due = self._step.prepare_step(trees)
        # Work on another GPU than the current one would not be captured.
        with self._lock, torch.accelerator.device_index(self._device.index):
            if isinstance(step, TracedGpuStep) and (
                graph := self._get_or_capture_graph(step, [*leaves(trees)])
            ):
                # `TracedFunction.scan` takes the step that it checks.
                replayed = take(per_step, slice(-1)) if is_due else per_step
                state = unflatten_like(
                    state, _replay_steps(graph, step.read_mask, state, replayed, shared)
                )
                if not is_due:
                    return state
                per_step = take(per_step, slice(-1, None))
        return self._step.scan(state, per_step, shared)

    def _get_or_capture_graph(
        self, step: TracedGpuStep, arguments: list[Tensor]
    ) -> _CapturedStep | None:
        """Return the graph of a step, which is captured at the first call; None if it has none."""
        if step.obstacle or self._has_failed:
            self.obstacle = self.obstacle or step.obstacle
            return None
        # A graph reads addresses, and a callback may give a frozen parameter other memory.
        key = step, *(constant.data_ptr() for constant in step.constants)
        if key not in self._graphs and len(self._graphs) < MAX_GRAPHS:
            try:
                self._graphs[key] = self._capture_graph(step, arguments)
            except Exception as error:
                # An error of the step itself is raised again when it runs without a graph.
                self._disable_capture(shorten_error(error))
        return self._graphs.get(key)

    def _capture_graph(self, step: TracedGpuStep, arguments: list[Tensor]) -> _CapturedStep:
        """Capture a step as a CUDA graph; raise RuntimeError if a replay gives other results."""
        cuda = self._cuda
        if self._stream is None:
            self._pool = cuda.graph_pool_handle()
            self._stream = cuda.Stream()
        buffers = [
            self._get_input_buffer(place, like).copy_(like) for place, like in enumerate(arguments)
        ]
        state = buffers[: step.result_count]
        graph = cuda.CUDAGraph()
        with _use_stream(cuda, self._stream), _pause_garbage_collection():
            # Libraries choose their algorithms and allocate their workspaces in a first call.
            step.advance(*buffers)
            # Other threads, such as those of trackers, may use the GPU meanwhile.
            with cuda.graph(graph, self._pool, self._stream, capture_error_mode="thread_local"):
                step.advance(*buffers)
        expected = [buffer.clone() for buffer in state]
        for buffer, argument in zip(state, arguments, strict=False):
            buffer.copy_(argument)
        graph.replay()
        # A graph silently omits the work that a user's operation does on the host.
        if not all(map(_is_replay_close, state, expected, arguments, strict=False)):
            raise RuntimeError("its replay gives different results")
        return _CapturedStep(graph.replay, buffers)

    def _get_input_buffer(self, position: int, like: Tensor) -> Tensor:
        """Return the static input buffer for an argument position, shape and dtype."""
        key = position, like.shape, like.dtype
        if key not in self._buffers:
            self._buffers[key] = torch.empty_like(like, memory_format=torch.contiguous_format)
        return self._buffers[key]

    def _disable_capture(self, reason: str) -> None:
        """Free all graphs, and capture no more."""
        log.warning(
            "the local step could not be captured as a CUDA graph, and runs without one: %s", reason
        )
        self._has_failed = True
        self.obstacle = reason
        self._graphs.clear()
        self._buffers.clear()


def _is_replay_close(replayed: Tensor, expected: Tensor, before: Tensor) -> bool:
    """Return whether a step replayed from a CUDA graph approximately matches the ordinary step.

    An entry is a mismatch if its error exceeds 1 % of its update, `expected - before`. The check
    passes if the number of mismatches is at most half the number of updated entries. It is lenient
    because atomic additions round differently at each call, which Adam amplifies in tiny gradients.

    Args:
        replayed: A state tensor after the replayed step.
        expected: The same tensor after the ordinary step.
        before: The same tensor before the step.
    """
    replayed, expected, before = (t.float().nan_to_num() for t in (replayed, expected, before))
    change = (expected - before).abs()
    wrong = (replayed - expected).abs() > _REPLAY_TOLERANCE * change
    return bool(2 * wrong.count_nonzero() <= change.count_nonzero())


def _replay_steps(
    graph: _CapturedStep,
    argument_is_read: Sequence[bool],
    state: Tree,
    per_step: Tree,
    constant_inputs: Tree,
) -> list[Tensor]:
    """Replay a CUDA graph once per local step, and return the tensors of the final state.

    Args:
        graph: The captured step.
        argument_is_read: Whether the step reads each argument; the other arguments are not copied.
        state: State before the first step.
        per_step: Inputs with one row per step.
        constant_inputs: Inputs that all steps share.
    """
    state_end = len([*leaves(state)])
    shared_start = len([*leaves((state, per_step))])

    def load(places: slice, tensors: Sequence[Tensor]) -> None:
        pairs = zip(graph.buffers[places], tensors, strict=True)
        for buffer, tensor in compress(pairs, argument_is_read[places]):
            buffer.copy_(tensor)

    load(slice(state_end), [*leaves(state)])
    load(slice(shared_start, None), [*leaves(constant_inputs)])
    for row in iter_leaf_rows(per_step):
        load(slice(state_end, shared_start), row)
        graph.replay()
    return [buffer.clone() for buffer in graph.buffers[:state_end]]


@contextmanager
def _use_stream(cuda: Any, stream: Any) -> Iterator[None]:
    """Run the enclosed code on a CUDA `stream`, synchronized with the current stream at both ends.

    The final synchronization also happens after an error. `cuda` is a module such as `torch.cuda`.
    """
    current = cuda.current_stream()
    stream.wait_stream(current)
    try:
        with cuda.stream(stream):
            yield
    finally:
        current.wait_stream(stream)


@contextmanager
def _pause_garbage_collection() -> Iterator[None]:
    """Collect garbage, then disable the collector while the enclosed code captures a CUDA graph.

    Freeing an earlier run's CUDA graph during a capture would break the capture.
    """
    was_enabled = gc.isenabled()
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
