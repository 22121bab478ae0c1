"""Memory of a command-line run for each window of its token file (Linux).

    uv run python benchmarks/token_memory.py [--tokens 64e6,256e6] [--context 8] [SETTING ...]

Each file is run twice: the second run finds the file's scan in the cache. "Own" memory is the
anonymous memory of the process, sampled every millisecond; it leaves out the pages of the file,
which the system drops when it needs room. The last column is the growth from the row of the
previous file. Files and cache are temporary; --tokens 9e9 --context 1024 is nanoGPT's train.bin.
"""

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np

from benchmarks.timing import about, heading, line

RUN = (
    "dataset=tokens dataset.path=train.bin model.layers=1 model.width=16 model.heads=1 K=4 H=2"
    " rounds=2 batch_size=2 checkpoint.every=1 evaluate.train_examples=8 dataset.test_windows=8"
)


class Cost(NamedTuple):
    """Peak bytes of anonymous and of all resident memory, and the seconds of a run."""

    own: int
    resident: int
    seconds: float


def write_tokens(path: Path, count: int) -> None:
    block = np.random.default_rng(0).integers(0, 256, 1 << 22, dtype="<u2")
    with path.open("wb") as file:
        for first in range(0, count, len(block)):
            block[: count - first].tofile(file)


def measure(folder: Path, settings: list[str]) -> Cost:
    command = [sys.executable, "-m", "fedlocal", *RUN.split(), *settings]
    environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache")}
    began, peaks = time.perf_counter(), {"RssAnon:": 0, "VmHWM:": 0}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL) as run:
        while run.poll() is None:
            for name, *value in map(str.split, Path(f"/proc/{run.pid}/status").open()):
                if name in peaks:
                    peaks[name] = max(peaks[name], 1024 * int(value[0]))
            time.sleep(0.001)
    if run.returncode:
        sys.exit(run.returncode)
    return Cost(*peaks.values(), seconds=time.perf_counter() - began)  # type: ignore[misc]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tokens", default="64e6,256e6")
    parser.add_argument("--context", type=int, default=8)
    parser.add_argument("settings", nargs="*")
    options = parser.parse_args()
    settings = [f"dataset.context={options.context}", *options.settings]
    print(about("cpu"))
    print(f"Work: {RUN} {' '.join(settings)}\n")
    times = "first run s", "second run s"
    print(heading(("file GB", "windows", *times, "resident MB", "own MB", "own bytes a window")))
    before = None
    for count in (int(float(each)) for each in options.tokens.split(",")):
        with TemporaryDirectory() as name:
            folder = Path(name)
            write_tokens(folder / "train.bin", count)
            (folder / "val.bin").write_bytes(bytes(2 * 9 * options.context))
            runs = [measure(folder, [*settings, f"hydra.run.dir={run}"]) for run in "ab"]
        own, resident, _ = map(max, zip(*runs, strict=True))
        windows = (count - 1) // options.context
        growth = "" if before is None else f"{(own - before[0]) / (windows - before[1]):.1f}"
        cells = [f"{2 * count / 1e9:.3g}", f"{windows:,}", *(f"{run.seconds:.0f}" for run in runs)]
        print(line([*cells, f"{resident / 1e6:.0f}", f"{own / 1e6:.0f}", growth]), flush=True)
        before = own, windows


if __name__ == "__main__":
    main()
