"""Measure the costs of a further job and of idle clients on Flower, and of checkpoints.

    uv run python -m benchmarks.engine_costs [jobs] [cohort] [sites] [checkpoints]

Counting written bytes needs Linux.
"""

import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter

import numpy as np
import psutil
import torch

import fedlocal
from benchmarks.timing import about, heading, line
from fedlocal.flower.deploy.processes import find_processes_by_env_tag
from fedlocal.flower.host.app_bundle import CLIENT_APP, SERVER_APP, write_app
from fedlocal.tracking.tracker_group import ROUND
from tests.support.deploy.loopback import LocalDeployment

PROGRAM = str(Path(sys.executable).parent / "fedlocal")
MODULE = "benchmarks.engine_costs"
COHORT = 10
# The first rounds create the clients' states, and trace their steps.
WARM_ROUNDS, ROUNDS = 100, 200
# A round of a deployment takes seconds.
WARM_SITE_ROUNDS, SITE_ROUNDS = 10, 25
METHODS = ["scaffold", f"{MODULE}.Stateful"]


@dataclass
class Stateful(fedlocal.Method):
    """FedAvg whose clients keep a vector of the model's size."""

    def train(self, client, message):
        reply = super().train(client, message)
        client.state["last"] = torch.nn.utils.parameters_to_vector(
            client.model.parameters()
        ).detach()
        return reply


class Meter(fedlocal.Callback):
    """In some rounds, appends the bytes written and the CPU seconds of the command to a file."""

    def __init__(self, file: str, rounds: list[int]) -> None:
        self.file, self.rounds = file, rounds

    def on_round(self, run) -> None:
        if run.round in self.rounds:
            family = [psutil.Process(), *psutil.Process().parents()]
            command = next(one for one in reversed(family) if PROGRAM in one.cmdline()[:2])
            with open(self.file, "a") as file:
                print(*count_costs([command, *command.children(recursive=True)]), file=file)


def count_costs(processes: Iterable[psutil.Process]) -> np.ndarray:
    """Return the (bytes written, CPU seconds) so far, with those of children that have ended."""
    totals = np.zeros(2)
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            totals += process.io_counters().write_chars, sum(process.cpu_times()[:4])
    return totals


def time_jobs(*overrides: str) -> np.ndarray:
    """Run a sweep on the engine, and return the seconds between the results of consecutive jobs."""
    command = [PROGRAM, "-m", "runtime=flower", f"K={COHORT}", *overrides]
    with (
        TemporaryDirectory() as folder,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as sweep,
    ):
        assert sweep.stdout
        ends = [perf_counter() for text in sweep.stdout if " loss " in text and " -> " in text]
    if sweep.returncode:
        raise SystemExit(f"the sweep has failed with code {sweep.returncode}")
    return np.diff(ends)


def show_jobs() -> None:
    """Print the seconds of a further job of three rounds; longer jobs give those of a round."""
    seconds = time_jobs("strategy=fedavg,vrl_sgd", "rounds=3,53", "H=5,10", "lr=0.1,0.05")
    is_short = np.tile(np.repeat([3, 53], 4), 2)[1:] == 3
    job = seconds[is_short].mean()
    one_round = (seconds[~is_short].mean() - job) / 50
    print(heading(["further job of 3 rounds, s", "round, s", "ratio"]))
    print(line([f"{job:.2f}", f"{one_round:.3f}", f"{job / one_round:.2f}"]), end="\n\n")


def measure_rounds(rounds: list[int], *overrides: str) -> np.ndarray:
    """Return the (bytes, CPU seconds) of a round between each pair of `rounds`, for every job."""
    with TemporaryDirectory() as folder:
        meter = (
            f"+callbacks.meter={{_target_:{MODULE}.Meter,file:'{folder}/meter',rounds:{rounds}}}"
        )
        command = [PROGRAM, "-m", *overrides, meter, f"hydra.sweep.dir={folder}/sweep"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        totals = np.loadtxt(Path(folder, "meter"))
    return (totals[1::2] - totals[::2]) / (rounds[1] - rounds[0])


def show_cohort() -> None:
    """Print the costs of a round of ten sampled clients, among 100 and among 1,000."""
    costs = measure_rounds(
        [WARM_ROUNDS, ROUNDS], "runtime=flower", f"strategy={','.join(METHODS)}", "K=100,1000",
        f"participation='${{div:{COHORT},${{K}}}}'", "partition=iid",
        "batch_size=1", f"rounds={ROUNDS + 1}",
    )  # fmt: skip
    print_cohort_costs(costs)


def measure_site_rounds(method: str, num_clients: int) -> np.ndarray:
    """Return the (bytes, CPU seconds) of a round in a deployment of two sites on the loopback."""
    overrides = (
        f"strategy={method} K={num_clients} participation={COHORT / num_clients} partition=iid"
        f" batch_size=1 rounds={SITE_ROUNDS + 1} evaluate.every=1"
    )
    # A worker's socket needs a short path.
    with TemporaryDirectory(prefix="ec") as place:
        folder = Path(place)
        config = {"overrides": overrides, "folder": str(folder / "run"), "sweep": ""}
        app = write_app(folder / "app", "fedlocal", SERVER_APP, CLIENT_APP, config)
        workers = [{"worker": str(folder / f"w{site}")} for site in range(2)]
        with LocalDeployment(folder / "d", node_configs=workers) as deployment:
            totals = [
                count_costs(find_processes_by_env_tag(deployment.mark))
                for text in deployment.run(app)
                if text.startswith(ROUND)
            ]
    rounds = SITE_ROUNDS - WARM_SITE_ROUNDS
    return (totals[-2] - totals[-2 - rounds]) / rounds


def show_sites() -> None:
    """Print the table of `show_cohort` for a deployment."""
    costs = [measure_site_rounds(method, count) for method in METHODS for count in (100, 1000)]
    print_cohort_costs(np.array(costs))


def print_cohort_costs(costs: np.ndarray) -> None:
    """Print the (bytes, CPU seconds) of each method with 100 and with 1,000 clients, [4, 2]."""
    print(heading(["method", "K = 100: MB, CPU ms", "K = 1,000: MB, CPU ms", "ratios"]))
    for method, (few, many) in zip(METHODS, costs.reshape(-1, 2, 2), strict=True):
        cells = [f"{one[0] / 1e6:.2f}, {one[1] * 1e3:.0f}" for one in (few, many)]
        print(line([method, *cells, ", ".join(f"{ratio:.2f}" for ratio in many / few)]))
    print()


def show_checkpoints() -> None:
    """Print the bytes of a round with a checkpoint, early and late in a run in one process."""
    rounds = [190, 200, 1990, 2000]
    early, late = measure_rounds(rounds, "model=logistic", "rounds=2001", "checkpoint.every=1")[
        :, 0
    ]
    print(heading(["round 200, kB", "round 2,000, kB", "ratio"]))
    print(line([f"{early / 1e3:.1f}", f"{late / 1e3:.1f}", f"{late / early:.2f}"]), end="\n\n")


if __name__ == "__main__":
    parts = {
        "jobs": show_jobs,
        "cohort": show_cohort,
        "sites": show_sites,
        "checkpoints": show_checkpoints,
    }
    print(about("cpu"), end="\n\n")
    for name in sys.argv[1:] or parts:
        parts[name]()
