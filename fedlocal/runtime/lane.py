"""A lane: a CUDA stream with its own buffers, memory pool and graphs, which takes local steps.

A graph holds one step of a group of clients. It reads its arguments from the lane's buffers, finds
its batch by a counter, and writes the next state back. So it serves every client, round and number
of steps, and a step costs the host one launch. Nothing that a graph allocates outlives its replay,
which lets the graphs of a lane share its pool.

Only graphs run on a lane's stream. The caller's stream fills and reads the buffers, and allocates
all other tensors.
"""

from collections.abc import Callable, Generator, Hashable
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.runtime.tracing.gpu_steps import TracedGpuStep
from fedlocal.utils.machine.cuda_graphs import CaptureFailed, GraphStream
from fedlocal.vectors.trees import Tree, leaves, take, unflatten_like

# Maximum graphs of a lane; steps of further shapes are not captured. Most runs have one to three.
MAX_GRAPHS = 32
# Steps that a lane launches in one turn; a launch blocks the host if the lane's queue is full.
_TURN_STEPS = 8
# Limits on the steps whose inputs a lane holds at once.
_MAX_TABLE_STEPS = 128
_MAX_TABLE_BYTES = 4 << 20
# Share of an entry's change by which the first replay may differ from the step.
_REPLAY_TOLERANCE = 0.01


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


class Lane(GraphStream):
    """A stream that replays the graphs of local steps, beside the streams of other lanes."""

    def __init__(self, device: torch.device) -> None:
        super().__init__(device)
        self._steps: dict[Hashable, _CapturedStep] = {}
        # Graphs run one after another, and share the buffers that have the same shape.
        self._buffers: dict[Hashable, Tensor] = {}

    @property
    def buffer_bytes(self) -> int:
        """Size of the buffers; 0 before the first capture."""
        return sum(buffer.nbytes for buffer in self._buffers.values())

    def take_steps(
        self, step: TracedGpuStep, state: Tree, per_step: Tree, shared: Tree
    ) -> Generator[int, None, Tree | None]:
        """Take one step per row of `per_step`; after each turn, yield its number of steps.

        `shared` holds the inputs that are the same in every step.

        Returns:
            The final state in new tensors; None if the lane has no room for the step's graph.
        """
        states, tables, constants = ([*leaves(tree)] for tree in (state, per_step, shared))
        if (graph := self._get_or_capture_step(step, states, tables, constants)) is None:
            return None
        is_read = step.read_mask
        _load(graph.state, states, is_read)
        _load(graph.shared, constants, is_read[len(states) + len(tables) :])
        capacity = len(graph.tables[0])
        for first in range(0, len(tables[0]), capacity):
            rows = [table[first : first + capacity] for table in tables]
            count = len(rows[0])
            _load([table[:count] for table in graph.tables], rows, is_read[len(states) :])
            graph.cursor.zero_()
            self.fork()
            for left in range(count, 0, -_TURN_STEPS):
                self.launch(graph.replay, min(_TURN_STEPS, left))
                yield min(_TURN_STEPS, left)
            self.join()
        return unflatten_like(state, [buffer.clone() for buffer in graph.state])

    def copy_graphs(self, other: Lane) -> None:
        """Capture those steps of another lane that this one lacks; both must be idle."""
        for step, _, state, tables, shared, _ in [*other._steps.values()]:
            self._get_or_capture_step(step, state, tables, shared)

    def start_trial(self, steps: int) -> None:
        """Launch up to this many steps on the values in the buffers, only to time them."""
        graph = next(iter(self._steps.values()))
        graph.cursor.zero_()
        self.fork()
        self.launch(graph.replay, min(steps, len(graph.tables[0])))

    def _get_or_capture_step(
        self, step: TracedGpuStep, state: list[Tensor], tables: list[Tensor], shared: list[Tensor]
    ) -> _CapturedStep | None:
        """Return a step's graph, which is captured and checked at the first call; None if full."""
        # A graph reads addresses, and a callback may give a frozen parameter other memory.
        key = step, *(constant.data_ptr() for constant in step.constants)
        if key not in self._steps and len(self._steps) < MAX_GRAPHS:
            graph = self._capture_step(step, state, tables, shared)
            expected = [buffer.clone() for buffer in graph.state]
            _load(graph.state, state, step.read_mask)
            graph.cursor.zero_()
            self.run(graph.replay)
            # A graph silently omits the work that a user's operation does on the host.
            if not all(map(_is_replay_close, graph.state, expected, state, strict=True)):
                raise CaptureFailed("its replay gives different results")
            self._steps[key] = graph
        return self._steps.get(key)

    def _capture_step(
        self, step: TracedGpuStep, state: list[Tensor], tables: list[Tensor], shared: list[Tensor]
    ) -> _CapturedStep:
        """Capture a step on buffers with these arguments, whose state is then one step further."""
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

        return _CapturedStep(step, self.capture(advance), state, tables, shared, cursor)

    def _fill_buffer(self, position: int, value: Tensor) -> Tensor:
        """Return the buffer for an argument of this position and shape, with its value."""
        key = position, value.shape, value.dtype
        if key not in self._buffers:
            self._buffers[key] = torch.empty_like(value, memory_format=torch.contiguous_format)
        return self._buffers[key].copy_(value)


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
