"""Seconds to a test accuracy on MNIST, for fedlocal's methods and torch's own on two ranks.

    sudo uv run python -m benchmarks.time_to_accuracy DATA FOLDER [--links L] [--partitions P]

Needs an idle machine with the requirements of `links.py`. `protocol.py` fixes the task, the links
and the trials. A later command with the same FOLDER measures only what is missing; use a new folder
after any change of the code.
"""

import argparse
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from math import inf
from pathlib import Path
from statistics import median

import torch.distributed as dist
from torchvision.datasets import MNIST

from benchmarks.links import Loopback, run_ranks
from benchmarks.time_to_accuracy.measurement import Benchmark, Outcome
from benchmarks.time_to_accuracy.protocol import LINKS, PARTITIONS, TORCH_TRIALS, TRIALS
from benchmarks.time_to_accuracy.task import load_data

# The methods of `Benchmark`, and whether each needs the link. Steps are found without a limit.
STAGES = {
    "find_trial_steps": False,
    "rank_trials": True,
    "choose_final_runs": False,
    "time_final_runs": True,
}
COLUMNS = ("seconds", "of which start", "predicted", "steps", "MB", "ratio to torch's best")


def compute_median_seconds(outcomes: list[Outcome]) -> float:
    """Return the median over the seeds, or infinity unless all reached the target."""
    seconds = [one.timing.seconds for one in outcomes if one.timing]
    return median(seconds) if len(seconds) == len(outcomes) else inf


def format_seeds(outcomes: list[Outcome], torch_seconds: float) -> list[str]:
    """Return the cells of `COLUMNS` for the runs of one trial."""
    timings = [one.timing for one in outcomes if one.timing]
    if len(timings) < len(outcomes):
        return [f"reached with {len(timings)} of {len(outcomes)} seeds", *[""] * len(COLUMNS[1:])]
    seconds = [one.seconds for one in timings]
    predicted = [one.predicted for one in timings if one.predicted]
    starts = [one.start for one in timings if one.start]
    return [
        f"{median(seconds):.1f} ({min(seconds):.1f} to {max(seconds):.1f})",
        f"{median(starts):.1f}" if starts else "",
        f"{median(predicted):.1f}" if predicted else "",
        f"{median(one.steps for one in outcomes if one.steps):.0f}",
        f"{median(one.nbytes for one in timings) / 1e6:.1f}",
        f"{median(seconds) / torch_seconds:.2f}" if torch_seconds < inf else "",
    ]


def format_table(title: str, outcomes: list[Outcome]) -> Iterator[str]:
    """Yield the lines of the table of one link and partition."""
    rows = {method: [one for one in outcomes if one.case.method == method] for method in TRIALS}
    torch_seconds = min(compute_median_seconds(rows[method]) for method in TORCH_TRIALS)
    yield f"\n| {title} | trial | {' | '.join(COLUMNS)} |"
    yield "|---|---|" + "---:|" * len(COLUMNS)
    for method, runs in rows.items():
        label = method if method in TORCH_TRIALS else f"`{method}`"
        trial = " ".join(f"{name}={value}" for name, value in runs[0].case.trial.items())
        yield f"| {label} | {trial} | {' | '.join(format_seeds(runs, torch_seconds))} |"


def read_benchmark(options: argparse.Namespace, link: str) -> Benchmark:
    return Benchmark(load_data(options.data), options.folder, link, options.partitions)


def run_stage(options: argparse.Namespace, link: str, stage: str) -> None:
    """Take part in a stage as one rank."""
    benchmark = read_benchmark(options, link)
    dist.init_process_group("gloo")
    with redirect_stdout(sys.stderr):
        getattr(benchmark, stage)()
    dist.barrier()
    dist.destroy_process_group()


def measure_link(options: argparse.Namespace, link: str) -> None:
    """Start two ranks for each stage, and print the link's tables."""
    for stage, needs_link in STAGES.items():
        arguments = [__file__, *sys.argv[1:], "--inside", link, stage]
        run_ranks(LINKS[link] if needs_link else Loopback(), arguments)
    outcomes = read_benchmark(options, link).time_final_runs()
    for partition in options.partitions:
        runs = [one for one in outcomes if one.case.partition == partition]
        print(*format_table(f"{link} link, {partition}", runs), sep="\n", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("data", help="torchvision's folder; MNIST is downloaded if it is missing")
    parser.add_argument("folder", type=Path, help="keeps the measurements and the clocks")
    parser.add_argument("--links", nargs="+", choices=LINKS, default=[*LINKS])
    parser.add_argument("--partitions", nargs="+", choices=PARTITIONS, default=PARTITIONS)
    parser.add_argument("--inside", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        return run_stage(options, *options.inside)
    MNIST(options.data, download=True)
    options.folder.mkdir(parents=True, exist_ok=True)
    for link in options.links:
        measure_link(options, link)


if __name__ == "__main__":
    main()
