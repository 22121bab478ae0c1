"""CPU seconds of fine-tuning on short chats, with the default context and without padding.

    uv run python benchmarks/padding.py [--turns 3] [SETTING=VALUE ...]

Two rounds of distilgpt2 on 20 chats of 16 tokens. Each run is a whole command in a process of its
own, on one thread, and the two contexts take turns. Settings are added to the command.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

RUN = (
    *("dataset=instructions", "dataset.path=chats.jsonl", "dataset.client=site"),
    *("model=causal_lm", "model.name=distilbert/distilgpt2", "rounds=2", "device=cpu"),
)
CONTEXTS = (16, 256)


def write_chats(path: Path) -> None:
    """Write 20 chats of two sites; each has 16 tokens in the plain template."""
    chats = (
        {"site": "ab"[i % 2], "instruction": f"Say {i}.", "output": f"{i}."} for i in range(20)
    )
    path.write_text("".join(f"{json.dumps(chat)}\n" for chat in chats))


def cpu_seconds(context: int, settings: list[str]) -> float:
    """Run the command in a new folder; return its user and system time."""
    command = [sys.executable, "-m", "fedlocal", *RUN, f"dataset.context={context}", *settings]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with tempfile.TemporaryDirectory() as folder:
        write_chats(Path(folder) / "chats.jsonl")
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    """Print the times of each turn, and the median of their ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("settings", nargs="*")
    arguments = parser.parse_args()
    print("| turn | context 16, s | context 256, s | ratio |\n|---|---:|---:|---:|")
    ratios = []
    for turn in range(1, arguments.turns + 1):
        short, padded = (cpu_seconds(context, arguments.settings) for context in CONTEXTS)
        ratios.append(padded / short)
        print(f"| {turn} | {short:.1f} | {padded:.1f} | {ratios[-1]:.2f} |", flush=True)
    print(f"\nMedian ratio: {median(ratios):.2f}")


if __name__ == "__main__":
    main()
