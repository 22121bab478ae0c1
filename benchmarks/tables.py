"""CPU seconds and memory to read a long table and two wide ones, beside pandas.

    uv run python benchmarks/tables.py [--rows 2000000] [--columns 10000 100000] [--turns 3]

The long table has 30 columns, and the wide ones have 200 rows.
Each program is a process of its own, on one thread; they take turns. What the imports take is left
out of the times, and is part of the memory.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd

READERS = {
    "pandas.read_csv": "pandas.read_csv(path)",
    "read_table_file": "read_table_file(Path(path))",
    "read_table, to float32 arrays": "read_table(path)",
}
PROGRAM = """
import resource, sys
from pathlib import Path
import pandas
from fedlocal.data import read_table
from fedlocal.data.tables.files.frames import read_table_file
path = sys.argv[1]
before = resource.getrusage(resource.RUSAGE_SELF)
table = {}
after = resource.getrusage(resource.RUSAGE_SELF)
print(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, after.ru_maxrss / 1e6)
"""


def write(path: Path, rows: int) -> None:
    """Write 24 columns of fractions, 5 of whole numbers and one of three classes."""
    rng = np.random.default_rng(0)
    for start in range(0, rows, 100_000):
        n = min(100_000, rows - start)
        columns = {f"x{k}": rng.normal(size=n).round(4) for k in range(24)}
        columns |= {f"n{k}": rng.integers(0, 1000, n) for k in range(5)}
        frame = pd.DataFrame(columns).assign(label=rng.choice(["yes", "no", "maybe"], n))
        frame.to_csv(path, mode="a", index=False, header=start == 0)


def write_wide(path: Path, columns: int) -> None:
    """Write 200 rows of fractions and one of two classes."""
    rng = np.random.default_rng(0)
    with path.open("w", encoding="utf-8") as file:
        print(*(f"x{k}" for k in range(columns - 1)), "label", sep=",", file=file)
        for row in range(200):
            cells = ",".join(map(str, rng.normal(size=columns - 1).round(4).tolist()))
            print(cells, ("yes", "no")[row % 2], sep=",", file=file)


def measure(path: Path, shape: str, turns: int) -> None:
    """Print the least time and memory of each reader."""
    one_thread = os.environ | {"OMP_NUM_THREADS": "1"}
    measured: dict[str, list[list[float]]] = {name: [] for name in READERS}
    for _ in range(turns):
        for name, call in READERS.items():
            run = [sys.executable, "-c", PROGRAM.format(call), str(path)]
            out = subprocess.run(run, env=one_thread, check=True, capture_output=True, text=True)
            measured[name].append([*map(float, out.stdout.split())])
    least = {name: np.min(each, axis=0) for name, each in measured.items()}
    base = least["pandas.read_csv"]
    for name, (seconds, memory) in least.items():
        print(
            f"| {shape} | {name} | {seconds:.1f} | {seconds / base[0]:.2f}"
            f" | {memory:.2f} | {memory / base[1]:.2f} |",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=2_000_000)
    parser.add_argument("--columns", type=int, nargs="*", default=[10_000, 100_000])
    parser.add_argument("--turns", type=int, default=3)
    args = parser.parse_args()
    print("| table | reader | CPU s | by pandas' | peak, GB | by pandas' |\n" + "|---" * 6 + "|")
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "table.csv")
        write(path, args.rows)
        measure(path, f"{args.rows:,} by 30", args.turns)
        for columns in args.columns:
            write_wide(path, columns)
            measure(path, f"200 by {columns:,}", args.turns)


if __name__ == "__main__":
    main()
