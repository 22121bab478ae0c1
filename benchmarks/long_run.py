"""Memory of a process in the course of a long run (Linux).

uv run python benchmarks/long_run.py [--rounds 12000] [OVERRIDES...]
"""

import argparse
from pathlib import Path

from benchmarks.timing import about, heading, line
from fedlocal.builders.run import build
from fedlocal.rounds.progress import Progress, initial_progress
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.compose import compose

PAGE = 4096


def megabytes() -> int:
    """Return the resident memory of this process."""
    return int(Path("/proc/self/statm").read_text(encoding="utf-8").split()[1]) * PAGE // 10**6


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=12000)
    parser.add_argument("overrides", nargs="*", default=["H=1"])
    options = parser.parse_args()
    sim = build(compose(f"rounds={options.rounds} {' '.join(options.overrides)}").cfg).simulation
    print(about("cpu") + "\n")
    print(heading(["round", "MB"]))

    def show(progress: Progress) -> None:
        done = progress.state.round_index
        if done in (10, 100) or done % 2000 == 0:
            print(line([done, megabytes()]), flush=True)

    run_to_completion(sim, initial_progress(sim), show)


if __name__ == "__main__":
    main()
