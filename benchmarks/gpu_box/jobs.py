"""The cases of `gpu_rounds` as commands of fedlocal, and a clock for rounds in other processes."""

import argparse
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from pathlib import Path
from tempfile import mkdtemp
from time import monotonic, sleep
from typing import Any, ClassVar

import numpy as np
import torch
from torch import nn

from benchmarks.gpu_rounds.cases import CASES, LEARNING_RATE, Case, create_task
from fedlocal.flower.host.process_groups import open_subprocess_group
from fedlocal.tracking.tracker import Service

MODELS = ("cnn", "resnet18")
FEDLOCAL = (sys.executable, "-m", "fedlocal")
ROOT = Path(__file__).parents[2]
# Rounds that trace, compile and capture the steps, and start the workers.
WARM_ROUNDS = 2
POLL_SECONDS = 0.01
LOG, TIMES, TURN = "log.txt", "times.txt", "turn"
_TEST_EXAMPLES = 500


def create_parser(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the options that both benchmarks have."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--program", default="auto", help="runtime.program; recorded saves the time to compile")
    add("--budget", type=float, default=inf, help="seconds after which the table is printed")
    add("--tiny", action="store_true", help="a few steps on a few examples, for a trial")
    return parser


def choose_device(parser: argparse.ArgumentParser, is_tiny: bool) -> str:
    """Return "cuda", or "cpu" for a trial on a machine without a GPU."""
    if not (is_tiny or torch.cuda.is_available()):
        parser.error("there is no CUDA device; --tiny tries the benchmark on a CPU")
    return "cuda" if torch.cuda.is_available() else "cpu"


def create_model(input_shape: Sequence[int], num_classes: int, case: str) -> nn.Module:
    """Return a case's network, for `model=own`."""
    return CASES[case].create_model()


def write_job(name: str, is_tiny: bool, folder: Path) -> tuple[Case, list[str]]:
    """Write a case's examples into a folder; return the case and the overrides that train on it."""
    task = create_task(name, is_tiny, torch.device("cpu"))
    path = folder / f"{name}.npz"
    x, y = task.x.numpy(), task.y.numpy()
    np.savez(path, x_train=x, y_train=y, x_test=x[:_TEST_EXAMPLES], y_test=y[:_TEST_EXAMPLES])
    overrides = f"""
        dataset=npz dataset.path={path} dataset.num_classes=10 model=own
        model._target_={__name__}.create_model +model.case={name}
        lr={LEARNING_RATE} batch_size={task.case.batch}"""
    return task.case, overrides.split()


def format_program(program: str, is_on_engine: bool) -> list[str]:
    """Return the overrides of a runtime with this `runtime.program`."""
    if is_on_engine:
        return ["runtime=flower", f"runtime.inner.program={program}"]
    return [f"runtime.program={program}"]


@contextmanager
def start_program(
    command: Sequence[str], folder: Path, environment: Mapping[str, str]
) -> Iterator[subprocess.Popen[str]]:
    """Run a program with its log in `folder`; the block's end kills it with its children."""
    with (
        open_subprocess_group(Path(mkdtemp(dir=folder))) as start,
        (folder / LOG).open("w", encoding="utf-8") as log,
    ):
        yield start([*command], cwd=ROOT, env=environment, stdout=log, stderr=subprocess.STDOUT)


def describe_failure(program: subprocess.Popen[str], folder: Path) -> str:
    """Return why a program has no figures; print the end of its log if it has ended."""
    if program.poll() is None:
        return "out of time"
    lines = (folder / LOG).read_text(encoding="utf-8", errors="replace").splitlines()
    print(*lines[-20:], sep="\n", file=sys.stderr)
    return f"it has ended with code {program.returncode}"


@dataclass
class RoundClock(Service):
    """A tracker that appends the seconds of each round to a file, and waits for its turn.

    A callback would make a run take a further gradient in every round.
    """

    title: ClassVar[str] = "the benchmark's clock"
    folder: str

    def __post_init__(self) -> None:
        self._began = monotonic()

    def log(self, row: dict[str, Any]) -> None:
        with Path(self.folder, TIMES).open("a", encoding="utf-8") as file:
            print(monotonic() - self._began, file=file)
        while row["round"] == WARM_ROUNDS and not Path(self.folder, TURN).exists():
            sleep(POLL_SECONDS)
        self._began = monotonic()


def read_round_seconds(folder: Path) -> list[float]:
    """Return the seconds that a `RoundClock` has written so far."""
    path = folder / TIMES
    return [*map(float, path.read_text(encoding="utf-8").split("\n")[:-1])] if path.exists() else []
