"""Seconds of resuming a finished sweep, and of its report.

uv run python -m benchmarks.finished_sweep [--seeds 25] [--runs 5]
"""

import argparse
import subprocess
import sys
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.timing import interleaved, ratios, timed


def main() -> None:
    """Run a sweep of four settings on digits, and then time both commands in turns."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=25)
    parser.add_argument("--runs", type=int, default=5)
    options = parser.parse_args()
    with TemporaryDirectory() as folder:

        def run(command: str) -> None:
            name, *arguments = command.split()
            program = Path(sys.executable).with_name(name)
            subprocess.run([program, *arguments], cwd=folder, check=True, capture_output=True)

        grid = f"strategy=fedavg,vrl_sgd H=2,5 seed=range(0,{options.seeds})"
        run(f"fedlocal -m {grid} rounds=3 hydra.sweep.dir=sweep")
        commands = "fedlocal resume=sweep", "fedlocal-report sweep --out report"
        seconds = interleaved({x: timed(partial(run, x), "cpu") for x in commands}, options.runs)
    for command, times in seconds.items():
        print(f"{median(times):.1f} s  {command}")
    print(f"ratio (of the least times): {ratios(*seconds.values())}")


if __name__ == "__main__":
    main()
