"""The lanes of a run: deal groups of clients to them, choose their number, and check them.

The number of lanes changes no bit: every lane runs the same kernels on its own memory, and results
are returned in the order of the groups. So memory and timings may decide it.
"""

import gc
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing
from heapq import heappop, heappush
from itertools import permutations
from math import ceil, inf
from typing import Any

import torch

from fedlocal.rounds.client.monitors import TraceStatus
from fedlocal.rounds.interfaces import TrainedGroup
from fedlocal.runtime.lane import Lane
from fedlocal.runtime.round_parts import GroupTraining, Segment, SteppedGroup, make_contiguous
from fedlocal.runtime.tracing.gpu_steps import TracedGpuStep
from fedlocal.runtime.tracing.trace import shorten_error
from fedlocal.runtime.tracing.traced_function import TracedFunction
from fedlocal.utils.machine.cuda_graphs import CaptureFailed
from fedlocal.utils.machine.device import measure_available_gpu_bytes
from fedlocal.utils.machine.memory import is_out_of_memory
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.global_rng import get_changed_rng_states, get_global_rng_states
from fedlocal.vectors.trees import Tree, leaves, take

log = get_logger(__name__)

# Half of torch's streams.
MAX_LANES = 16
# Groups per lane that may have begun and not yet ended.
_GROUPS_PER_LANE = 2
# Share of the free memory that further lanes may take. cuDNN silently takes another algorithm,
# which rounds differently, if its workspace does not fit.
_MEMORY_SHARE = 0.5
# Steps of each lane that are timed, and the gain for which more lanes are taken.
_TIMED_STEPS = 8
_MIN_GAIN = 1.03
# Multiple of the difference between two runs on one lane that a run beside others may have.
_ROUNDING_MARGIN = 16

# Starts the training of a group; it may be called again.
Task = Callable[[], GroupTraining]


class LanePool:
    """Trains groups of clients at the same time on a GPU, each on one of several lanes.

    Attributes:
        obstacle: Why a step was not captured as a CUDA graph; "" if all could be.
    """

    def __init__(
        self,
        step: TracedFunction,
        device: torch.device,
        batch: int,
        stated_count: int | None,
        status: TraceStatus,
    ) -> None:
        """Prepare to capture `step` for batches of at least `batch` examples.

        `stated_count` is the number of lanes if memory and checks allow it; None chooses by timing.
        """
        self._step = step
        self._device = device
        self._cuda: Any = torch.get_device_module(device)
        self._batch = batch
        self._status = status
        self._limit = stated_count or MAX_LANES
        self._needs_timing = stated_count is None
        self._checked_round = 0
        self._has_failed = False
        self.obstacle = ""
        # Graphs of earlier runs would otherwise live as long as the lanes that have their streams.
        gc.collect()
        self._lanes = [Lane(device)]

    @property
    def count(self) -> int:
        """Number of lanes that have a graph."""
        return sum(bool(lane.buffer_bytes) for lane in self._lanes)

    def train(self, tasks: Sequence[Task]) -> Generator[TrainedGroup]:
        """Train the groups, which are sorted by decreasing steps, and yield them in that order."""
        remaining = deque(tasks)
        while remaining:
            try:
                with closing(self._take_steps([*remaining])) as stepped:
                    while remaining:
                        yield self._finish_next_group(stepped, remaining)
            except Exception as error:
                if not self._retreat(error):
                    raise

    def halve(self) -> bool:
        """Give up half of the lanes, which must be idle; return False if there is only one."""
        count = len(self._lanes) // 2
        self._limit_lanes(max(1, count))
        return count > 0

    @torch.no_grad()
    def _finish_next_group(
        self, stepped: Iterator[SteppedGroup], remaining: deque[Task]
    ) -> TrainedGroup:
        """Train until the first of the remaining groups has its uploads, and then remove it."""
        # Work on another GPU than the current one would not be captured.
        with torch.accelerator.device_index(self._device.index):
            trained = next(stepped).end()
        remaining.popleft()
        return trained

    def _retreat(self, error: Exception) -> bool:
        """Give up lanes or graphs after an error; return whether another attempt may succeed."""
        if is_out_of_memory(error) and self.halve():
            return True
        had_several = len(self._lanes) > 1
        self._limit_lanes(1)
        if not isinstance(error, CaptureFailed):
            # The error is repeated on one lane, so that the lanes do not change its effect.
            return had_several
        # An error of the step itself is raised again when it runs without a graph.
        self.obstacle = shorten_error(error)
        log.warning(
            "the local step could not be captured as a CUDA graph, and runs without one: %s",
            self.obstacle,
        )
        self._has_failed = True
        self._lanes = [Lane(self._device)]
        return True

    def _limit_lanes(self, count: int) -> None:
        """Use at most this many lanes for the rest of the run."""
        self._limit = count
        del self._lanes[count:]

    def _take_steps(self, tasks: list[Task]) -> Generator[SteppedGroup]:
        """Yield each group after its steps, beginning with checked ones if a check is due."""
        is_due = self._checked_round != self._status.last_check_round
        checked = self._check_lanes(tasks) if is_due and min(self._limit, len(tasks)) > 1 else []
        tasks = tasks[len(checked) :]
        while checked:
            yield checked.pop(0)
        yield from self._deal(tasks, self._lanes)

    def _deal(self, tasks: list[Task], lanes: list[Lane]) -> Generator[SteppedGroup]:
        """Give each idle lane the next group, and yield the groups in order after their steps.

        The lane that has launched the fewest steps has the next turn. So the host finds a lane idle
        at about the point at which the GPU does, without asking it.
        """
        idle = deque(lanes)
        # A heap of the lanes' times in steps, with each one's group and its remaining turns.
        busy: list[tuple[int, int, Lane, Generator[int, None, SteppedGroup]]] = []
        stepped: dict[int, SteppedGroup] = {}
        begun = yielded = now = 0
        # One lane would gain nothing from beginning a group before the last one has ended.
        window = _GROUPS_PER_LANE * len(lanes) - 1
        try:
            while yielded < len(tasks):
                if idle and begun < min(len(tasks), yielded + window):
                    index = begun
                    lane = idle.popleft()
                    turns = self._run_on_lane(tasks[index](), lane)
                    begun += 1
                elif yielded in stepped:
                    yield stepped.pop(yielded)
                    yielded += 1
                    continue
                else:
                    now, index, lane, turns = heappop(busy)
                try:
                    heappush(busy, (now + next(turns), index, lane, turns))
                except StopIteration as stop:
                    stepped[index] = stop.value
                    idle.append(lane)
        finally:
            for lane in {*lanes} - {*idle}:
                lane.join()

    def _run_on_lane(
        self, training: GroupTraining, lane: Lane
    ) -> Generator[int, None, SteppedGroup]:
        """Take all steps that a group's training asks for, yielding after each turn."""
        state = None
        while True:
            try:
                segment = training.send(state)
            except StopIteration as stop:
                return stop.value
            state = yield from self._run_segment(segment, lane)

    def _run_segment(self, segment: Segment, lane: Lane) -> Generator[int, None, Tree]:
        """Take consecutive steps by replaying their graph if they have one; return the state."""
        # A step is traced for one memory layout, which is that of a lane's buffers.
        state, per_step, shared = make_contiguous(segment)
        step, is_due = self._step.prepare_step((state, take(per_step, 0), shared))
        assert isinstance(step, TracedGpuStep)
        self.obstacle = self.obstacle or step.obstacle
        # Each client with fewer examples than a batch would need a graph of its own.
        is_usual = per_step[0].indices.shape[-1] >= self._batch
        after = None
        if is_usual and not (step.obstacle or self._has_failed):
            after = yield from lane.take_steps(step, state, per_step, shared)
        if after is None:
            return self._step.scan(state, per_step, shared)
        if is_due:
            # After the steps, since momentum may be zero before them.
            self._step.recheck_step((after, take(per_step, -1), shared))
        return after

    def _check_lanes(self, tasks: list[Task]) -> list[SteppedGroup]:
        """Train a group alone, adjust the lanes, and compare with that group beside others.

        Returns:
            The first groups after their steps, as far as their results are known to be right.
        """
        # The shortest of the groups that begin together has company in all of its steps.
        index = min(len(self._lanes), len(tasks)) - 1
        generators = get_global_rng_states()
        device_generator = self._cuda.get_rng_state(self._device)
        (alone,) = self._deal([tasks[index]], self._lanes[:1])
        if get_changed_rng_states(generators) or not device_generator.equal(
            self._cuda.get_rng_state(self._device)
        ):
            # The order of the draws would depend on the lanes.
            self._limit_lanes(1)
        self._adjust_lanes(len(tasks))
        self._checked_round = self._status.last_check_round
        if len(self._lanes) == 1:
            return [alone] if index == 0 else []
        # Each check puts the group on another lane.
        self._lanes.append(self._lanes.pop(0))
        together = [*self._deal(tasks[: max(len(self._lanes), index + 1)], self._lanes)]
        if difference := _measure_distance(together[index].local, alone.local):
            # Some kernels add in a varying order.
            (again,) = self._deal([tasks[index]], self._lanes[:1])
            if difference > _ROUNDING_MARGIN * _measure_distance(again.local, alone.local):
                log.warning(
                    "clients train on one lane from round %d on, because a client's result"
                    " differed when it trained beside others",
                    self._status.round_number,
                )
                self._limit_lanes(1)
                return []
        return together

    def _adjust_lanes(self, groups: int) -> None:
        """Add or remove lanes for rounds of this many groups, by the free memory and by timing."""
        largest = max(self._lanes, key=lambda lane: lane.buffer_bytes)
        if not largest.buffer_bytes:
            return
        # A group that has begun holds its state before and after the steps.
        lane_bytes = largest.pool_bytes + (1 + 2 * _GROUPS_PER_LANE) * largest.buffer_bytes
        affordable = int(_MEMORY_SHARE * measure_available_gpu_bytes(self._device) / lane_bytes)
        self._limit_lanes(max(1, min(self._limit, affordable)))
        while len(self._lanes) < min(self._limit, groups):
            self._lanes.append(Lane(self._device))
        # A capture waits for the GPU, which the rounds between the checks should not.
        for lane, other in permutations(self._lanes, 2):
            lane.copy_graphs(other)
        count = len(self._lanes)
        if self._needs_timing and count > 1:
            self._needs_timing = False
            if (fastest := self._find_fastest_count(groups)) < count:
                self._limit_lanes(fastest)

    def _find_fastest_count(self, groups: int) -> int:
        """Return the number of lanes with which this many equal groups take the least time."""
        best = 1
        best_time = groups * self._time_lanes(1)
        for count in sorted({min(len(self._lanes), most) for most in (2, 4, 8, MAX_LANES)}):
            waves = ceil(groups / count)
            count = ceil(groups / waves)
            if _MIN_GAIN * (time := waves * self._time_lanes(count)) < best_time:
                best = count
                best_time = time
        return best

    def _time_lanes(self, count: int) -> float:
        """Return the least milliseconds in which this many lanes take a few steps each."""
        times = []
        for _ in range(2):
            start, end = (self._cuda.Event(enable_timing=True) for _ in range(2))
            start.record()
            with ExitStack() as joins:
                for lane in self._lanes[:count]:
                    joins.callback(lane.join)
                    lane.start_trial(_TIMED_STEPS)
            end.record()
            end.synchronize()
            times.append(start.elapsed_time(end))
        return min(times)


def _measure_distance(one: Tree, other: Tree) -> float:
    """Return the largest distance between two trees' tensors; equal entries and NaNs have none."""
    distance = 0.0
    for a, b in zip(leaves(one), leaves(other), strict=True):
        if not a.equal(b):
            differs = (a != b) & ~(a.isnan() & b.isnan())
            gaps = a[differs].double() - b[differs].double()
            distance = max(distance, float(gaps.nan_to_num(inf).norm()))
    return distance
