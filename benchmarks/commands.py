"""CPU time of whole commands, with their imports, checks, files and reports.

    uv run python benchmarks/commands.py [CASE ...] [--runs 3] [--against OTHER_CHECKOUT]

The programs of a run start together on one core, and so meet the same machine; needs Linux. Figures
are medians over the runs. The plain script trains the same perceptron on the digits, evaluates it
after each round, saves it and draws its curve. `big_models.py` has the starts of large models.
"""

import argparse
import os
import subprocess
import sys
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory, mkdtemp

ROOT = Path(__file__).resolve().parents[1]
CASES = {
    "default_run": {"K": [8], "H": [10], "seed": [0], "steps": [1000]},
    "short_sweep": {"K": [4, 16], "H": [5, 50], "seed": [0, 1, 2], "steps": [300]},
}


def train_job(clients: int, period: int, seed: int, steps: int) -> list[list[float]]:
    """Run Local SGD as a plain loop; return the training and test loss of each round."""
    import torch
    from sklearn.datasets import load_digits
    from torch import nn
    from torch.nn.utils import parameters_to_vector, vector_to_parameters

    torch.manual_seed(seed)
    digits, loss = load_digits(), nn.CrossEntropyLoss()
    inputs, labels = torch.tensor(digits.data / 16).float(), torch.tensor(digits.target)
    train, test = torch.randperm(len(labels)).split(len(labels) * 4 // 5)
    network = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    sgd = torch.optim.SGD(weights := [*network.parameters()], lr=0.1)

    def train_client(start: torch.Tensor, shard: torch.Tensor) -> torch.Tensor:
        vector_to_parameters(start.clone(), weights)
        for _ in range(period):
            rows = shard[torch.randint(len(shard), (32,))]
            loss(network(inputs[rows]), labels[rows]).backward()
            sgd.step()
            sgd.zero_grad()
        return parameters_to_vector(weights).detach()

    mean, history = parameters_to_vector(weights).detach(), []
    for _ in range(0, steps, period):
        mean = torch.stack([train_client(mean, shard) for shard in train.chunk(clients)]).mean(0)
        vector_to_parameters(mean, weights)
        with torch.no_grad():
            history.append([loss(network(inputs[at]), labels[at]).item() for at in (train, test)])
    torch.save(mean, "model.pt")
    return history


def run_script(case: str) -> None:
    """Run the jobs of a case without fedlocal."""
    from matplotlib.figure import Figure

    axes = (figure := Figure()).subplots()
    for job in product(*CASES[case].values()):
        axes.plot(train_job(*job))
    figure.savefig("losses.png")


def measure(programs: dict[str, tuple[Path, list[str]]]) -> dict[str, float]:
    """Return the CPU seconds of each program, given as a checkout and Python's arguments."""
    env, seconds = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}, {}
    with TemporaryDirectory() as folder:
        started = {
            name: subprocess.Popen(
                [sys.executable, *arguments],
                cwd=mkdtemp(dir=folder),
                env=env | {"PYTHONPATH": str(checkout)},
                stdout=subprocess.DEVNULL,
            )
            for name, (checkout, arguments) in programs.items()
        }
        for name, process in started.items():
            _, process.returncode, usage = os.wait4(process.pid, 0)
            seconds[name] = usage.ru_utime + usage.ru_stime
    if failed := [name for name, process in started.items() if process.returncode]:
        sys.exit(f"failed: {', '.join(failed)}")
    return seconds


def main() -> None:
    """Measure the cases and print a table."""
    parser = argparse.ArgumentParser(description="Measure whole commands.")
    parser.add_argument("cases", nargs="*", default=[*CASES], help=", ".join(CASES))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--against", type=Path, help="a checkout to take the script's place")
    options = parser.parse_args()
    if unknown := {*options.cases} - {*CASES}:
        parser.error(f"no case {', '.join(unknown)}")
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    print("| command | CPU seconds | of the peer | ratio |\n|---|---:|---:|---:|")
    for case in options.cases:
        overrides = [f"{key}={','.join(map(str, values))}" for key, values in CASES[case].items()]
        command = ["-m", "fedlocal", *["-m"] * ("," in "".join(overrides)), *overrides]
        script = ["-c", f"from benchmarks.commands import run_script; run_script({case!r})"]
        peer = (options.against.resolve(), command) if options.against else (ROOT, script)
        runs = [measure({"fedlocal": (ROOT, command), "peer": peer}) for _ in range(options.runs)]
        own, other = (median(run[name] for run in runs) for name in ("fedlocal", "peer"))
        ratio = median(run["fedlocal"] / run["peer"] for run in runs)
        print(f"| `{case}` | {own:.1f} | {other:.1f} | {ratio:.2f} |", flush=True)


if __name__ == "__main__":
    main()
