"""Seconds to a test accuracy on MNIST, for fedlocal's methods and torch's own on two ranks.

    sudo uv run python -m benchmarks.time_to_accuracy DATA FOLDER

Needs an idle Linux machine, root, `ip` and `tc`. The ranks share the loopback of a new network
namespace. `protocol.py` fixes the task and the trials. The same command continues in FOLDER; use a
new folder after any change.
"""

import argparse
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from itertools import product
from pathlib import Path
from statistics import median

import torch.distributed as dist
from torchvision.datasets import MNIST

from benchmarks.links import run_in_namespace
from benchmarks.time_to_accuracy.measurement import Benchmark, Outcome
from benchmarks.time_to_accuracy.protocol import LINKS, PARTITIONS, TRIALS
from benchmarks.time_to_accuracy.task import load_data


def format_seeds(outcomes: list[Outcome]) -> list[str]:
    """Return the cells for the runs of one trial."""
    trial = " ".join(f"{name}={value}" for name, value in outcomes[0].case.trial.items())
    timings = [one.timing for one in outcomes if one.timing]
    if len(timings) < len(outcomes):
        return [trial, f"reached with {len(timings)} of {len(outcomes)} seeds", "", "", ""]
    seconds = [one.seconds for one in timings]
    predicted = [one.predicted for one in timings if one.predicted]
    starts = [one.start for one in timings if one.start]
    return [
        trial,
        f"{median(seconds):.1f} ({min(seconds):.1f} to {max(seconds):.1f})",
        f"{median(starts):.1f}" if starts else "",
        f"{median(predicted):.1f}" if predicted else "",
        f"{median(one.nbytes for one in timings) / 1e6:.1f}",
    ]


def format_tables(outcomes: list[Outcome]) -> Iterator[str]:
    """Yield the lines of one table for each link and partition."""
    for link, partition in product(LINKS, PARTITIONS):
        yield f"\n| {link} link, {partition} | trial | seconds | of which start | predicted | MB |"
        yield "|---|---|---:|---:|---:|---:|"
        runs = [one for one in outcomes if one.link == link and one.case.partition == partition]
        for method in TRIALS:
            cells = format_seeds([one for one in runs if one.case.method == method])
            yield f"| {' | '.join([method, *cells])} |"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("data", help="torchvision's folder; MNIST is downloaded if it is missing")
    parser.add_argument("folder", type=Path, help="keeps the measurements and the clocks")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.inside:
        MNIST(options.data, download=True)
        options.folder.mkdir(parents=True, exist_ok=True)
        return run_in_namespace(__file__, has_ranks=True)
    benchmark = Benchmark(load_data(options.data), options.folder)
    dist.init_process_group("gloo")
    with redirect_stdout(sys.stderr):
        outcomes = [*benchmark.run()]
    if dist.get_rank() == 0:
        print("\n".join(format_tables(outcomes)))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
