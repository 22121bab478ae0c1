"""Errors of a fitted clock on the runs of `clock_cases.py`, which the fit has not seen.

    uv run python benchmarks/fitted_clock.py distributed|deployed FOLDER [--only fit|unseen]

Run it as root on an idle Linux machine. Two ranks, or two sites and their server, share the
loopback of a new network namespace, whose rate is limited. Each has one client, which trains an MLP
784-1024-10 on batches of 128 random inputs. FOLDER keeps the runs and the clock.
"""

import argparse
import json
import os
import sys
from contextlib import redirect_stdout
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter

import numpy as np

from benchmarks.clock_cases import COMPARED_ROUNDS, FITTED_MBIT, UNSEEN, Case
from benchmarks.links import limit_link, run_in_namespace

FITTED = {
    "distributed": (
        Case("strategy=local_sgd H=2"),
        Case("strategy=local_sgd H=64"),
        Case("strategy=local_sgd H=2 strategy.momentum=0.5 strategy.buffers=average"),
        Case("strategy=fedavg H=2 uplink=topk"),
        Case("strategy=fedavg H=2 uplink=sign"),
    ),
    "deployed": (
        Case("strategy=local_sgd H=2"),
        Case("strategy=local_sgd H=400"),
        Case("strategy=local_sgd H=2 strategy.momentum=0.5 strategy.buffers=average"),
        Case("strategy=fedavg H=2 uplink=topk"),
    ),
}
FITTED_ROUNDS = {"distributed": 15, "deployed": 8}
# The ends of the rounds on rank 0. Unlike wall_seconds, they include waits between the rounds.
STOPWATCH = "stopwatch.json"
COMMON = (
    "dataset=npz partition=iid K=2 model.hidden=[1024] batch_size=128 lr=0.01 device=cpu"
    " evaluate.every=100 checkpoint.every=100 checkpoint.keep=false"
)


def list_runs(runtime: str, folder: Path, only: str | None) -> dict[Path, Case]:
    """Return the folder and the complete case of each run."""
    parts = {
        "fit": (FITTED[runtime], FITTED_ROUNDS[runtime]),
        "unseen": (UNSEEN[runtime], COMPARED_ROUNDS.stop),
    }
    common = f"{COMMON} dataset.path={folder / 'data.npz'}"
    return {
        folder / part / str(index): Case(f"{common} rounds={rounds} {case.overrides}", case.mbit)
        for part, (cases, rounds) in parts.items()
        for index, case in enumerate(cases)
        if only in (None, part)
    }


def run_on_ranks(runs: dict[Path, Case]) -> None:
    """Take part in all runs as one rank."""
    from fedlocal.config.build import build
    from fedlocal.config.compose import build_run_metadata, compose
    from fedlocal.jobs.run import run_follower_rank, run_job
    from fedlocal.tracking import NoTracker

    class Stopwatch(NoTracker):
        def log(self, row: dict[str, float]) -> None:
            ends.append({"round": row["round"], "wall_seconds": perf_counter()})

    for folder, case in runs.items():
        composed = compose(f"runtime=distributed {case.overrides}")
        job = build(composed.cfg)
        if int(os.environ["RANK"]):
            run_follower_rank(job)
            continue
        limit_link(case.mbit)
        folder.mkdir(parents=True, exist_ok=True)
        ends = []
        job.trackers.append(Stopwatch())
        with redirect_stdout(sys.stderr):
            run_job(job, folder, build_run_metadata(composed), sweep="clock")
        if ends:
            (folder / STOPWATCH).write_text(json.dumps(ends))


def run_at_sites(runs: dict[Path, Case]) -> None:
    """Start a deployment, and submit one run after another."""
    from fedlocal.flower.app_bundle import CLIENT_APP, SERVER_APP, write_app
    from tests.support.deploy.loopback import LocalDeployment

    # A worker's socket needs a short path.
    with TemporaryDirectory(prefix="fc") as place:
        workers = [{"worker": f"{place}/w{site}"} for site in range(2)]
        config = dict.fromkeys(("overrides", "folder", "sweep"), "")
        app = write_app(Path(place, "app"), "fedlocal", SERVER_APP, CLIENT_APP, config)
        with LocalDeployment(Path(place, "d"), 2, workers) as deployment:
            for folder, case in runs.items():
                if (folder / "summary.json").exists():
                    continue
                limit_link(case.mbit)
                settings = {"overrides": case.overrides, "folder": str(folder)}
                for line in deployment.run(app, settings):
                    print(line[:100], file=sys.stderr)


def launch(runtime: str, folder: Path) -> None:
    """Write the data, and start this script again in a new network namespace."""
    folder.mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(0)
    x = rng.standard_normal((4096, 784), dtype=np.float32)
    y = rng.integers(10, size=len(x))
    np.savez(folder / "data.npz", x_train=x, y_train=y, x_test=x[:100], y_test=y[:100])
    run_in_namespace(__file__, has_ranks=runtime == "distributed")


def print_errors(runtime: str, folder: Path) -> None:
    """Print the measured and the predicted mean round of each unseen case."""
    from fedlocal.report.analysis.retimed import retime_runs
    from fedlocal.report.runs import read_runs

    path = folder / "clock.json"
    errors = []
    print("\n| case | Mbit/s | measured | predicted | error |\n|---|---:|---:|---:|---:|")
    for case, run in zip(UNSEEN[runtime], read_runs([folder / "unseen"]), strict=True):
        bandwidth = None if case.mbit == FITTED_MBIT else case.mbit * 1e6 / 8
        (retimed,) = retime_runs([run], {"path": str(path), "bandwidth_bytes": bandwidth}).runs
        file = run.folder / STOPWATCH
        ends = json.loads(file.read_text()) if runtime == "distributed" else run.history
        measured = average_rounds(ends, "wall_seconds")
        predicted = average_rounds(retimed.history, "sim_seconds")
        errors.append(100 * (predicted / measured - 1))
        times = f"{measured:.3f} s | {predicted:.3f} s"
        print(f"| `{case.overrides}` | {case.mbit} | {times} | {errors[-1]:+z.0f} % |")
    print(f"\nmedian error {median(map(abs, errors)):.1f} %, largest {max(map(abs, errors)):.1f} %")


def average_rounds(history: list[dict[str, float]], column: str) -> float:
    """Return the mean growth of a cumulative column in the compared rounds."""
    ends = {row["round"]: row[column] for row in history}
    return (ends[COMPARED_ROUNDS[-1]] - ends[COMPARED_ROUNDS[0] - 1]) / len(COMPARED_ROUNDS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("runtime", choices=UNSEEN)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--only", choices=("fit", "unseen"))
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    folder = options.folder.absolute()
    if options.inside:
        run = run_on_ranks if options.runtime == "distributed" else run_at_sites
        return run(list_runs(options.runtime, folder, options.only))
    launch(options.runtime, folder)
    from fedlocal.cli.clock import main as fit

    fit([str(folder / "fit"), "--out", str(folder / "clock.json")])
    if options.only != "fit":
        print_errors(options.runtime, folder)


if __name__ == "__main__":
    main()
