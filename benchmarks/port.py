"""CPU seconds of a usual FedAvg script with torchvision's transforms, and of its port to fedlocal.

    uv run python -m benchmarks.port [--rounds 30 120] [--turns 3] [-- OVERRIDE ...]

Both crop and flip PIL images, and train a small network with BatchNorm by SGD with momentum, under
a cosine over the rounds. Every fifth round scores a global test set and each client's own. The two
take turns, each as a whole process.
"""

import argparse
import os
import resource
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.timing import about, heading, interleaved, line, ratios

PORT = (
    "dataset=benchmarks.port_script.load_data model=benchmarks.port_script.create_model"
    " strategy=fedavg strategy.epochs=1 strategy.momentum=0.9 lr=0.05 rate=cosine batch_size=32"
    " participation=0.5 evaluate.every=5 evaluate.clients=true device=cpu"
)


def measure_cpu_seconds(*arguments: str) -> float:
    """Run a module in an empty folder, and return the CPU seconds of its processes."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    with TemporaryDirectory() as folder:
        command = [sys.executable, "-m", *arguments]
        subprocess.run(command, cwd=folder, env=environment, check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def show_row(rounds: int, turns: int, overrides: Sequence[str]) -> None:
    """Print the seconds of both ways at one length."""
    port = *PORT.split(), f"rounds={rounds}", *overrides
    ways = {
        "script": partial(measure_cpu_seconds, "benchmarks.port_script", str(rounds)),
        "port": partial(measure_cpu_seconds, "fedlocal", *port),
    }
    script, ported = interleaved(ways, turns).values()
    print(line([rounds, f"{median(script):.1f}", f"{median(ported):.1f}", ratios(ported, script)]))


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description="Compare a script with its port to fedlocal.")
    parser.add_argument("--rounds", type=int, nargs="+", default=[30, 120])
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("overrides", nargs="*")
    options = parser.parse_args()
    print(about("cpu"), "", heading(["rounds", "script, s", "port, s", "port / script"]), sep="\n")
    for rounds in options.rounds:
        show_row(rounds, options.turns, options.overrides)


if __name__ == "__main__":
    main()
