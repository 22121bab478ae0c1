"""Errors of a fitted clock on the runs of `clock_cases.py`, which the fit has not seen.

    uv run python benchmarks/fitted_clock.py distributed|latency|deployed FOLDER [--only fit|unseen]

Needs an idle machine with the requirements of `links.py`. Two ranks share a limited loopback, or
with `latency` have a delayed link. In a deployment, only the traffic between the two sites and
their server is limited. Each rank or site has one client, which trains an MLP 784-1024-10 on
batches of 128 random inputs. FOLDER keeps the runs and the clock; use one for each setup.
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

from benchmarks.clock_cases import (
    COMPARED_ROUNDS,
    FITTED_MBIT,
    LATENCY_MBIT,
    ROUND_TRIP_MS,
    UNSEEN,
    Case,
)
from benchmarks.links import DelayedLink, Link, Loopback, limit_link, limit_port, run_in_namespace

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
FITTED["latency"] = tuple(case._replace(mbit=LATENCY_MBIT) for case in FITTED["distributed"])
FITTED_ROUNDS = {"distributed": 15, "latency": 15, "deployed": 8}
LINKS = {
    "distributed": Loopback(FITTED_MBIT),
    "latency": DelayedLink(LATENCY_MBIT, ROUND_TRIP_MS),
    "deployed": Loopback(),
}
# The ends of the rounds on rank 0, measured independently of the wall_seconds that the fit reads.
STOPWATCH = "stopwatch.json"
COMMON = (
    "dataset=npz partition=iid K=2 model.hidden=[1024] batch_size=128 lr=0.01 device=cpu"
    " evaluate.every=100 checkpoint.every=100 checkpoint.keep=false"
)


def list_runs(setup: str, folder: Path, only: str | None) -> dict[Path, Case]:
    """Return the folder and the complete case of each run."""
    parts = {
        "fit": (FITTED[setup], FITTED_ROUNDS[setup]),
        "unseen": (UNSEEN[setup], COMPARED_ROUNDS.stop),
    }
    common = f"{COMMON} dataset.path={folder / 'data.npz'}"
    return {
        folder / part / str(index): Case(f"{common} rounds={rounds} {case.overrides}", case.mbit)
        for part, (cases, rounds) in parts.items()
        for index, case in enumerate(cases)
        if only in (None, part)
    }


def run_on_ranks(runs: dict[Path, Case], link: Link) -> None:
    """Take part in all runs as one rank."""
    from fedlocal.builders.run import build
    from fedlocal.jobs.run import run_follower_rank, run_job
    from fedlocal.settings.compose import build_run_metadata, compose
    from fedlocal.tracking import NoTracker

    class Stopwatch(NoTracker):
        def log(self, row: dict[str, float]) -> None:
            ends.append({"round": row["round"], "wall_seconds": perf_counter()})

    for folder, case in runs.items():
        composed = compose(f"runtime=distributed {case.overrides}")
        job = build(composed.cfg)
        limit_link(case.mbit, link.device)
        if int(os.environ["RANK"]):
            run_follower_rank(job)
            continue
        folder.mkdir(parents=True, exist_ok=True)
        ends = []
        job.trackers.append(Stopwatch())
        with redirect_stdout(sys.stderr):
            run_job(job, folder, build_run_metadata(composed), sweep="clock")
        if ends:
            (folder / STOPWATCH).write_text(json.dumps(ends))


def run_at_sites(runs: dict[Path, Case]) -> None:
    """Start a deployment, and submit one run after another."""
    from fedlocal.flower.host.app_bundle import CLIENT_APP, SERVER_APP, write_app
    from tests.support.deploy.loopback import LocalDeployment

    # A worker's socket needs a short path.
    with TemporaryDirectory(prefix="fc") as place:
        workers = [{"worker": f"{place}/w{site}"} for site in range(2)]
        config = {"overrides": "", "folder": "", "sweep": ""}
        app = write_app(Path(place, "app"), "fedlocal", SERVER_APP, CLIENT_APP, config)
        with LocalDeployment(Path(place, "d"), 2, workers) as deployment:
            port = int(deployment.address.rpartition(":")[2])
            for folder, case in runs.items():
                if (folder / "summary.json").exists():
                    continue
                settings = {"overrides": case.overrides, "folder": str(folder)}
                with limit_port(case.mbit, port):
                    for line in deployment.run(app, settings):
                        print(line[:100], file=sys.stderr)


def launch(setup: str, folder: Path) -> None:
    """Write the data, and start this script again in a new network namespace."""
    folder.mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(0)
    x = rng.standard_normal((4096, 784), dtype=np.float32)
    y = rng.integers(10, size=len(x))
    np.savez(folder / "data.npz", x_train=x, y_train=y, x_test=x[:100], y_test=y[:100])
    run_in_namespace(__file__, has_ranks=setup != "deployed", link=LINKS[setup])


def print_errors(setup: str, folder: Path) -> None:
    """Print the measured and the predicted mean round of each unseen case."""
    from fedlocal.report.analysis.clocks import retime_runs
    from fedlocal.report.runs import read_runs

    path = folder / "clock.json"
    fitted_mbit = FITTED[setup][0].mbit
    # A clock's bandwidth is the total of both directions.
    directions = 2 if isinstance(LINKS[setup], DelayedLink) else 1
    errors = []
    print("\n| case | Mbit/s | measured | predicted | error |\n|---|---:|---:|---:|---:|")
    for case, run in zip(UNSEEN[setup], read_runs([folder / "unseen"]), strict=True):
        bandwidth = None if case.mbit == fitted_mbit else directions * case.mbit * 1e6 / 8
        (retimed,), _ = retime_runs([run], {"path": str(path), "bandwidth_bytes": bandwidth})
        file = run.folder / STOPWATCH
        ends = json.loads(file.read_text()) if setup != "deployed" else run.history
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
    parser.add_argument("setup", choices=UNSEEN)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--only", choices=("fit", "unseen"))
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    folder = options.folder.absolute()
    if options.inside:
        runs = list_runs(options.setup, folder, options.only)
        if options.setup == "deployed":
            return run_at_sites(runs)
        return run_on_ranks(runs, LINKS[options.setup])
    launch(options.setup, folder)
    from fedlocal.cli.clock import main as fit

    fit([str(folder / "fit"), "--out", str(folder / "clock.json")])
    if options.only != "fit":
        print_errors(options.setup, folder)


if __name__ == "__main__":
    main()
