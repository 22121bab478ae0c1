"""Seconds of a sweep on Flower's engine, and the engine's memory over many jobs.

    uv run python -m benchmarks.engine_sweep [--rounds 3] [--turns 1]
    uv run python -m benchmarks.engine_sweep --memory [-- OVERRIDE ...]

Eight jobs of FedAvg run in one process, on the shared engine, and as eight runs of the app in
plain_flower.py. One job alone on the engine shows the cost of its start. The ways take turns.
"""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter

import psutil

from benchmarks.timing import about, heading, interleaved, line, ratios, timed
from fedlocal.flower.engine.engine import Engine, run_app
from fedlocal.flower.host.app_bundle import write_app

PROGRAM = str(Path(sys.executable).parent / "fedlocal")
GRID = {"K": (4, 8), "H": (5, 10), "seed": (0, 1)}
SWEEP = [f"{key}={','.join(map(str, values))}" for key, values in GRID.items()]
HUNDRED_JOBS = ["strategy=fedavg,vrl_sgd", "seed=range(50)", "rounds=3"]


def main() -> None:
    """Run the sweeps and print the table."""
    parser = argparse.ArgumentParser(description="Measure a sweep on Flower's engine.")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--turns", type=int, default=1)
    parser.add_argument("--memory", action="store_true")
    parser.add_argument("overrides", nargs="*", default=HUNDRED_JOBS)
    options = parser.parse_args()
    print(about("cpu"), "", sep="\n")
    if options.memory:
        show_memory(options.overrides)
    else:
        show_seconds(options.rounds, options.turns)


def show_seconds(rounds: int, turns: int) -> None:
    """Print the seconds of each way, and their ratio to those of the shared engine."""
    job = ["strategy=fedavg", f"rounds={rounds}"]
    ways = {
        "eight jobs in one process": partial(run_command, "-m", *job, *SWEEP),
        "eight jobs on the shared engine": partial(
            run_command, "-m", *job, *SWEEP, "runtime=flower"
        ),
        "one job on the engine": partial(run_command, *job, "K=8", "H=10", "runtime=flower"),
        "eight runs of plain Flower": partial(run_plain_apps, rounds),
    }
    seconds = interleaved({name: timed(way, "cpu") for name, way in ways.items()}, turns)
    shared = seconds["eight jobs on the shared engine"]
    print(heading(["way", "seconds", "this / shared engine"]))
    for name, times in seconds.items():
        print(line([name, f"{median(times):.0f}", ratios(times, shared)]))


def run_command(*arguments: str) -> None:
    """Run fedlocal in an empty folder."""
    with TemporaryDirectory() as folder:
        subprocess.run([PROGRAM, *arguments], cwd=folder, check=True, stdout=subprocess.DEVNULL)


def run_plain_apps(rounds: int) -> None:
    """Run the plain app once for each job, with a SuperNode for each client."""
    apps = "benchmarks.plain_flower:server", "benchmarks.plain_flower:client"
    for clients, steps, seed in product(*GRID.values()):
        config = {"clients": clients, "steps": steps, "seed": seed, "rounds": rounds}
        with TemporaryDirectory() as folder:
            app = write_app(Path(folder), "plain", *apps, config)
            run_app(app, Engine(clients), check_line)


def check_line(text: str) -> None:
    """Raise if a line of Flower's log reports a failed client, which would shorten the run."""
    if "ERROR" in text:
        raise RuntimeError(text)


def show_memory(overrides: Sequence[str]) -> None:
    """Print the memory of the engine's processes after every tenth job of a sweep."""
    print(heading(["jobs", "seconds", "engine starts", "MB (proportional set size)"]))
    command = [PROGRAM, "-m", "runtime=flower", *overrides]
    began = perf_counter()
    jobs = starts = 0
    with (
        TemporaryDirectory() as folder,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as sweep,
    ):
        assert sweep.stdout
        for text in sweep.stdout:
            starts += text.startswith("starting Flower's engine")
            has_finished = " loss " in text and " -> " in text
            jobs += has_finished
            if has_finished and jobs % 10 == 0:
                engine = psutil.Process(sweep.pid).children(recursive=True)
                size = sum(process.memory_full_info().pss for process in engine)
                row = [jobs, f"{perf_counter() - began:.0f}", starts, f"{size / 1e6:.0f}"]
                print(line(row), flush=True)
    if sweep.returncode:
        raise SystemExit(f"the sweep has failed with code {sweep.returncode}")


if __name__ == "__main__":
    main()
