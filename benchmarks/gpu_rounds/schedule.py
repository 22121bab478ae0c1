"""Start the processes of many cells side by side, and then time one cell at a time."""

import multiprocessing
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from multiprocessing.connection import wait
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic

from benchmarks.gpu_rounds.cells import Cell
from benchmarks.gpu_rounds.worker import Figures, Options, serve_cell


class Measurement:
    """The processes of a cell, and the figures that they have sent."""

    def __init__(self, cell: Cell, options: Options, store: Path) -> None:
        self.cell, self.figures = cell, Figures()
        # A forked process cannot use CUDA.
        context = multiprocessing.get_context("spawn")
        self._connections, self._processes = [], []
        for rank in range(cell.process_count):
            ours, theirs = context.Pipe()
            arguments = cell, options, rank, store, theirs
            # pfl takes a process of another name for a worker of a data loader.
            process = context.Process(target=serve_cell, args=arguments, name="MainProcess")
            process.start()
            theirs.close()
            self._connections.append(ours)
            self._processes.append(process)

    def receive(self, deadline: float) -> None:
        """Add the next message to the figures; after a failure, end the processes."""
        if "failed" in self.figures:
            return
        ready = wait(self._connections, max(0, deadline - monotonic()))
        try:
            self.figures |= ready[0].recv() if ready else {"failed": "out of time"}
        except EOFError, ConnectionError:
            self.figures["failed"] = "its process died"
        if "failed" in self.figures:
            self.close()

    def take_turn(self, deadline: float) -> None:
        """Time the rounds, await the profile, and end the processes."""
        with suppress(ConnectionError):
            self._connections[0].send("begin")
        for _ in range(2):
            self.receive(deadline)
        self.close()

    def close(self) -> None:
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.join()


def measure_cells(
    cells: Sequence[Cell], options: Options, processes: int, timeout: float, budget: float
) -> Iterator[tuple[Cell, Figures]]:
    """Yield the figures of each cell, which have the key "failed" if something went wrong.

    At most `processes` live at once. Their start may take `timeout` seconds, and so may the timed
    rounds of each cell. After `budget` seconds, the remaining cells fail.
    """
    end = monotonic() + budget
    # Rounds on a GPU need one thread, and further ones would slow the other starts down.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    for wave in _split_into_waves(cells, processes):
        if monotonic() >= end:
            yield from ((cell, {"failed": "out of time"}) for cell in wave)
            continue
        os.environ["TORCHINDUCTOR_COMPILE_THREADS"] = str(max(1, count_cores() // len(wave)))
        with TemporaryDirectory() as folder, ExitStack() as stack:
            measurements = [
                stack.enter_context(closing(Measurement(cell, options, Path(folder, str(number)))))
                for number, cell in enumerate(wave)
            ]
            deadline = min(end, monotonic() + timeout)
            for measurement in measurements:
                measurement.receive(deadline)
            for measurement in measurements:
                measurement.take_turn(min(end, monotonic() + timeout))
                yield measurement.cell, measurement.figures


def count_cores() -> int:
    return len(os.sched_getaffinity(0))


def _split_into_waves(cells: Sequence[Cell], processes: int) -> Iterator[list[Cell]]:
    wave = list[Cell]()
    for cell in cells:
        if wave and sum(one.process_count for one in (*wave, cell)) > processes:
            yield wave
            wave = []
        wave.append(cell)
    yield wave
