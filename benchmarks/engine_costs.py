"""Measure the costs of a further job and of idle clients on the engine, and of checkpoints.

    uv run python -m benchmarks.engine_costs [jobs] [cohort] [checkpoints]

Counting written bytes needs Linux.
"""

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter

import numpy as np
import psutil
import torch

import fedlocal
from benchmarks.timing import about, heading, line

PROGRAM = str(Path(sys.executable).parent / "fedlocal")
MODULE = "benchmarks.engine_costs"
COHORT = 10
# The first rounds create the clients' states, and trace their steps.
WARM_ROUNDS, ROUNDS = 100, 200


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
            processes = [command, *command.children(recursive=True)]
            written = sum(one.io_counters().write_chars for one in processes)
            seconds = sum(sum(one.cpu_times()[:2]) for one in processes)
            with open(self.file, "a") as file:
                print(written, seconds, file=file)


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
    lengths = [3, 3, 3, 3, 53]
    grid = "strategy=fedavg,vrl_sgd", "H=5,10"
    seconds = time_jobs(*grid, f"rounds={','.join(map(str, lengths))}")
    is_short = np.tile(lengths, 4)[1:] == 3
    job = seconds[is_short].mean()
    one_round = (seconds[~is_short].mean() - job) / 50
    print(heading(["further job of 3 rounds, s", "round, s", "ratio"]))
    print(line([f"{job:.2f}", f"{one_round:.3f}", f"{job / one_round:.1f}"]), end="\n\n")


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
    print(heading(["method", "K = 100: MB, CPU ms", "K = 1,000: MB, CPU ms", "ratios"]))
    methods = ["scaffold", f"{MODULE}.Stateful"]
    costs = measure_rounds(
        [WARM_ROUNDS, ROUNDS], "runtime=flower", f"strategy={','.join(methods)}", "K=100,1000",
        f"participation='${{div:{COHORT},${{K}}}}'", "partition=iid",
        "batch_size=1", f"rounds={ROUNDS + 1}",
    )  # fmt: skip
    for method, (few, many) in zip(methods, costs.reshape(-1, 2, 2), strict=True):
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
    parts = {"jobs": show_jobs, "cohort": show_cohort, "checkpoints": show_checkpoints}
    print(about("cpu"), end="\n\n")
    for name in sys.argv[1:] or parts:
        parts[name]()
