"""A lane: a CUDA stream with its own buffers, memory pool and graphs, which takes local steps.

A graph holds one step of a group of clients. It reads its arguments from the lane's buffers, finds
its batch by a counter, and writes the next state back. So it serves every client, round and number
of steps, and a step costs the host one launch. Nothing that a graph allocates outlives its replay,
which lets the graphs of a lane share its pool.

Only graphs run on a lane's stream. The caller's stream fills and reads the buffers, and allocates
all other tensors.
"""

import gc
from collections.abc import Callable, Generator, Hashable, Iterator
from contextlib import contextmanager, suppress
from itertools import compress
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from fedlocal.runtime.tracing.gpu_steps import TracedGpuStep
from fedlocal.runtime.tracing.trace import shorten_error
from fedlocal.vectors.trees import Tree, leaves, take, tree_map, unflatten_like

# Maximum graphs of a lane; steps of further shapes are not captured. Most runs have one to three.
MAX_GRAPHS = 32
# Steps that a lane launches in one turn; a launch blocks the host if the lane's queue is full.
_TURN_STEPS = 8
# Limits on the steps whose inputs a lane holds at once.
_MAX_TABLE_STEPS = 128
_MAX_TABLE_BYTES = 4 << 20
# Share of an entry's change by which the first replay may differ from the step.
_REPLAY_TOLERANCE = 0.01


class CaptureFailed(Exception):
    """Raised if a function cannot be captured as a CUDA graph; its lane is then unusable."""


class _StreamGraphs(list[Any]):
    """The graphs that were captured on one stream, which must be destroyed together.

    Destroying one frees the cuBLAS workspace of all. Torch has only 32 streams, so the lanes of
    several runs may have the same one.
    """


_GRAPHS_BY_STREAM = WeakValueDictionary[Hashable, _StreamGraphs]()


class _CapturedStep(NamedTuple):
    """A local step as a CUDA graph, with the buffers that it reads.

    Attributes:
        step: The traced step.
        replay: Launches the graph.
        state: The training state, which each replay overwrites.
        tables: The inputs of consecutive steps, every tensor [steps, ...].
        shared: The inputs of all steps.
        cursor: The row of `tables` that the next replay reads, [1].
    """

    step: TracedGpuStep
    replay: Callable[[], None]
    state: list[Tensor]
    tables: list[Tensor]
    shared: list[Tensor]
    cursor: Tensor


class Lane:
    """A stream that replays the graphs of local steps, beside the streams of other lanes.

    Attributes:
        pool_bytes: Size of the memory pool of the graphs.
    """

    def __init__(self, device: torch.device) -> None:
        self._cuda: Any = torch.get_device_module(device)
        self._device = device
        self._stream = self._cuda.Stream(device)
        self._pool = self._cuda.graph_pool_handle()
        self._graphs = _GRAPHS_BY_STREAM.setdefault(self._stream, _StreamGraphs())
        self._steps: dict[Hashable, _CapturedStep] = {}
        # Graphs run one after another, and share the buffers that have the same shape.
        self._buffers: dict[Hashable, Tensor] = {}
        self.pool_bytes = 0

    @property
    def buffer_bytes(self) -> int:
        """Size of the buffers; 0 before the first capture."""
        return sum(buffer.nbytes for buffer in self._buffers.values())

    def take_steps(
        self, step: TracedGpuStep, state: Tree, per_step: Tree, shared: Tree
    ) -> Generator[None, None, Tree | None]:
        """Take one step per row of `per_step`, and yield whenever other lanes may launch theirs.

        `shared` holds the inputs that are the same in every step.

        Returns:
            The final state in new tensors; None if the lane has no room for the step's graph.
        """
        states, tables, constants = ([*leaves(tree)] for tree in (state, per_step, shared))
        key = _identify_graph(step)
        if key not in self._steps:
            if len(self._steps) >= MAX_GRAPHS:
                return None
            self._steps[key] = self._capture_step(step, states, tables, constants)
            self._check_replay(self._steps[key], states)
        graph = self._steps[key]
        is_read = step.read_mask
        _load(graph.state, states, is_read)
        _load(graph.shared, constants, is_read[len(states) + len(tables) :])
        capacity = len(graph.tables[0])
        for first in range(0, len(tables[0]), capacity):
            rows = [table[first : first + capacity] for table in tables]
            count = len(rows[0])
            _load([table[:count] for table in graph.tables], rows, is_read[len(states) :])
            graph.cursor.zero_()
            self._stream.wait_stream(self._cuda.current_stream())
            for taken in range(0, count, _TURN_STEPS):
                self.launch(graph.replay, min(_TURN_STEPS, count - taken))
                yield
            self.join()
        return unflatten_like(state, [buffer.clone() for buffer in graph.state])

    def launch(self, replay: Callable[[], None], times: int = 1) -> None:
        """Replay a graph of this lane on its stream, which must be ordered after its inputs."""
        caller = self._cuda.current_stream()
        self._cuda.set_stream(self._stream)
        try:
            for _ in range(times):
                replay()
        finally:
            self._cuda.set_stream(caller)

    def join(self) -> None:
        """Let the caller's stream wait for this lane's work; the host does not wait."""
        self._cuda.current_stream(self._device).wait_stream(self._stream)

    def copy_first_graph(self, other: Lane) -> None:
        """Capture the first step of another lane, which must be idle."""
        step, _, state, tables, shared, _ = next(iter(other._steps.values()))
        self._steps[_identify_graph(step)] = self._capture_step(step, state, tables, shared)

    def start_trial_step(self) -> None:
        """Replay the first graph on the values in its buffers, only to measure its time."""
        graph = next(iter(self._steps.values()))
        with self._use_stream():
            graph.cursor.zero_()
            graph.replay()

    def capture[Result](self, function: Callable[[], Result]) -> tuple[Callable[[], None], Result]:
        """Capture a function of static tensors; return the graph's launch and its static result.

        The function is called once before, so that libraries choose their algorithms and allocate
        the workspaces of this stream.

        Raises:
            CaptureFailed: The function raises an error, or does what a graph cannot hold.
        """
        cuda = self._cuda
        try:
            with self._use_stream():
                function()
                # A capture cannot free cached memory.
                cuda.empty_cache()
                before = cuda.memory_reserved()
                with self._record_graph() as graph:
                    result = function()
        except Exception as error:
            # A failed capture leaves torch's generator unusable until the next capture ends.
            with suppress(RuntimeError), self._use_stream(), self._record_graph(is_pooled=False):
                torch.zeros(1, device=self._device)
            raise CaptureFailed(shorten_error(error)) from error
        finally:
            self.join()
        self.pool_bytes += cuda.memory_reserved() - before
        return graph.replay, result

    def _capture_step(
        self, step: TracedGpuStep, state: list[Tensor], tables: list[Tensor], shared: list[Tensor]
    ) -> _CapturedStep:
        """Capture a step on buffers that hold these arguments; the state's then takes one step."""
        rows = take(tuple(tables), 0)
        capacity = min(_MAX_TABLE_STEPS, 1 + _MAX_TABLE_BYTES // sum(row.nbytes for row in rows))
        arguments = [*state, *(row.expand(capacity, *row.shape) for row in rows), *shared]
        buffers = [self._fill_buffer(*one) for one in enumerate(arguments)]
        cursor = self._fill_buffer(-1, state[0].new_zeros(1, dtype=torch.int64))
        shared_start = len(state) + len(tables)
        state = buffers[: len(state)]
        tables = buffers[len(state) : shared_start]
        shared = buffers[shared_start:]

        def advance() -> None:
            pairs = zip(tables, step.read_mask[len(state) :], strict=False)
            row = [(one.index_select(0, cursor) if is_read else one)[0] for one, is_read in pairs]
            step.advance(*state, *row, *shared)
            cursor.add_(1)

        return _CapturedStep(step, self.capture(advance)[0], state, tables, shared, cursor)

    def _fill_buffer(self, position: int, value: Tensor) -> Tensor:
        """Return the buffer for an argument of this position and shape, with its value."""
        key = position, value.shape, value.dtype
        if key not in self._buffers:
            self._buffers[key] = torch.empty_like(value, memory_format=torch.contiguous_format)
        return self._buffers[key].copy_(value)

    def _check_replay(self, graph: _CapturedStep, before: list[Tensor]) -> None:
        """Raise CaptureFailed unless a new graph repeats the step that its warm-up has taken."""
        expected = tree_map(Tensor.clone, tuple(graph.state))
        _load(graph.state, before, graph.step.read_mask)
        graph.cursor.zero_()
        with self._use_stream():
            graph.replay()
        self.join()
        # A graph silently omits the work that a user's operation does on the host.
        if not all(map(_is_replay_close, graph.state, expected, before, strict=True)):
            raise CaptureFailed("its replay gives different results")

    @contextmanager
    def _use_stream(self) -> Iterator[None]:
        """Run the enclosed code on this lane's stream, after the work of the caller's stream."""
        self._stream.wait_stream(self._cuda.current_stream())
        with self._cuda.stream(self._stream):
            yield

    @contextmanager
    def _record_graph(self, is_pooled: bool = True) -> Iterator[Any]:
        """Record the enclosed work of the current stream, and yield its graph."""
        graph = self._cuda.CUDAGraph()
        self._graphs.append(graph)
        # Freeing an earlier run's graph during a capture would break the capture.
        was_collecting = gc.isenabled()
        gc.disable()
        try:
            # Other threads, such as those of trackers, may use the GPU meanwhile.
            graph.capture_begin(
                self._pool if is_pooled else None, capture_error_mode="thread_local"
            )
            try:
                yield graph
            finally:
                graph.capture_end()
        finally:
            if was_collecting:
                gc.enable()


def _identify_graph(step: TracedGpuStep) -> Hashable:
    """Return the key of a step's graph."""
    # A graph reads addresses, and a callback may give a frozen parameter other memory.
    return step, *(constant.data_ptr() for constant in step.constants)


def _load(buffers: list[Tensor], values: list[Tensor], is_read: list[bool]) -> None:
    """Copy values into the buffers that a graph reads."""
    for buffer, value in compress(zip(buffers, values, strict=True), is_read):
        buffer.copy_(value)


def _is_replay_close(replayed: Tensor, expected: Tensor, before: Tensor) -> bool:
    """Return whether a step replayed from a CUDA graph approximately matches the ordinary step.

    An entry is a mismatch if its error exceeds 1 % of its update, `expected - before`. The check
    passes if the number of mismatches is at most half the number of updated entries. It is lenient
    because atomic additions round differently at each call, which Adam amplifies in tiny gradients.
    """
    replayed, expected, before = (t.float().nan_to_num() for t in (replayed, expected, before))
    change = (expected - before).abs()
    wrong = (replayed - expected).abs() > _REPLAY_TOLERANCE * change
    return bool(2 * wrong.count_nonzero() <= change.count_nonzero())
