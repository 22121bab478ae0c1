"""Cost of runs of 1, 10 and 100 times the usual size.

    uv run python benchmarks/scale.py [--quick]

One size grows at a time. Each run has a process of its own, with one thread, and is that of the
command, with its files. The exponent is that of the last factor of ten: 1 is a cost in proportion.
"Bound" is the exponent of the work that cannot be avoided. Seconds are CPU seconds, which
neighbours on the machine disturb least, and memory is what a run adds to the imported libraries.
--quick leaves out the largest size. Needs Linux.
"""

import argparse
import resource
from collections.abc import Callable, Sequence
from math import log10
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from time import process_time
from typing import NamedTuple

import numpy as np
import torch

from benchmarks.timing import about, heading, line
from fedlocal.builders.run import build
from fedlocal.jobs.run import run_job
from fedlocal.settings.compose import build_run_metadata as described
from fedlocal.settings.compose import compose
from fedlocal.tracking import Service

# Of every run, unless a row says otherwise.
USUAL = (
    "K=100 H=2 batch_size=8 rounds=4 partition=iid evaluate.every=1000000 dataset=own"
    " dataset._target_=benchmarks.scale.examples +dataset.count=100000"
)


class Growth(NamedTuple):
    """A size that grows.

    name: What grows. usual: Its usual value. overrides: Those of a run of this size. bounds:
    Exponents of the unavoidable work of a round, before the first round, and of the memory.
    """

    name: str
    usual: int
    overrides: Callable[[int], str]
    bounds: tuple[int, int, int]


GROWTHS = (
    Growth("clients, all take part", 100, lambda n: f"K={n}", (1, 1, 1)),
    Growth("the same, `scaffold`", 100, lambda n: f"K={n} strategy=scaffold", (1, 1, 1)),
    Growth("the same, `d_pasgd` on a ring", 100, lambda n: f"K={n} strategy=d_pasgd", (1, 1, 1)),
    Growth(
        "clients, 100 of them take part",
        10_000,
        lambda n: f"K={n} participation={100 / n} dataset.count=1000000",
        (0, 1, 1),
    ),
    Growth("examples", 10_000, lambda n: f"K=10 dataset.count={n}", (0, 1, 1)),
    Growth("parameters", 100_000, lambda n: f"K=4 model.hidden=[{n // 75}]", (1, 1, 1)),
    Growth("rounds", 100, lambda n: f"K=4 H=1 rounds={n}", (0, 0, 1)),
)
MEASURED = ("ms of a round", "s before the first round", "MB")


def examples(count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return random examples, [n, 64], and their classes."""
    rng = np.random.default_rng(0)
    return rng.standard_normal((count, 64), dtype=np.float32), rng.integers(0, 10, count)


class Clock(Service):
    """Notes the CPU seconds of the process when the run starts, and after each round."""

    title = "clock"

    def __init__(self) -> None:
        self.times: list[float] = []

    def start(self, *about: object, **options: object) -> None:
        self.times.append(process_time())

    def log(self, row: object) -> None:
        self.times.append(process_time())


def measure(overrides: str, pipe: Connection) -> None:
    """Send the three costs of a run."""
    began, before = process_time(), resident()
    composed, clock = compose(overrides), Clock()
    job = build(composed.cfg)
    # A callback would make the run hold the old states of its clients.
    job.trackers.append(clock)
    with TemporaryDirectory() as folder:
        run_job(job, Path(folder), described(composed), "scale")
    # The first round of a process prepares the others. Of many the last ones count.
    rounds = np.diff(clock.times)[1:][-100:]
    pipe.send((1e3 * np.median(rounds), clock.times[0] - began, resident() - before))


def resident() -> float:
    """Return the peak memory of this process in MB."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


def costs(overrides: str) -> tuple[float, ...]:
    """Return the costs of a run in a process of its own, which has all imports."""
    here, there = get_context("fork").Pipe()
    process = get_context("fork").Process(target=measure, args=(overrides, there))
    process.start()
    there.close()
    found = here.recv()
    process.join()
    return found


def growth_table(factors: Sequence[int]) -> None:
    titles = ["usual", *(f"x {factor}" for factor in factors[1:])]
    print(heading(["what grows", "usual size", "cost", *titles, "exponent", "bound"]), flush=True)
    for growth in GROWTHS:
        sizes = [factor * growth.usual for factor in factors]
        found = [costs(f"{USUAL} {growth.overrides(size)}") for size in sizes]
        for cost, values, bound in zip(
            MEASURED, zip(*found, strict=True), growth.bounds, strict=True
        ):
            shown = [f"{value:.3g}" if value < 1000 else f"{value:,.0f}" for value in values]
            exponent = f"{log10(values[-1] / values[-2]):.1f}"
            cells = [growth.name, f"{growth.usual:,}", cost, *shown, exponent, bound]
            print(line(cells), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="two sizes in place of three")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print(about("cpu"), "\n", sep="\n")
    growth_table((1, 10) if options.quick else (1, 10, 100))


if __name__ == "__main__":
    main()
