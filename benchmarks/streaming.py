"""Memory and speed of a run that streams JPEG files of 224 pixels (Linux).

    uv run python benchmarks/streaming.py [--files 2000,20000] [--workers 0,2] [--loaded 500,2000]

Memory is the peak of a command-line run in a fresh process, by the number of files; `--loaded`
gives the numbers for the same run without streaming. Time is that of a round of FedAvg on a
torchvision `ImageFolder` with random crops and flips, as a ratio to a plain loop with one
persistent `DataLoader`. The two take turns. CPU time includes the workers.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from copy import deepcopy
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import psutil
import torch
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, Subset
from torchvision import datasets, models, transforms

import strategies
from benchmarks.timing import about, heading, line, ratios
from fedlocal import Evaluate
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.api.preparation import prepare
from fedlocal.data.lazy.prefetch import prefetch_worker_scope
from fedlocal.runs.loop import run_rounds
from fedlocal.runs.trainers import SlotTrainer
from fedlocal.runtime import Vmapped
from fedlocal.runtime.tracing.backends import Program

CLASSES, CLIENTS, STEPS, BATCH, RATE = 10, 4, 4, 16, 0.01
RUN = (
    f"dataset=imagefolder dataset.size=224 dataset.test_fraction=0.01 model=logistic K={CLIENTS}"
    f" H={STEPS} batch_size={BATCH} lr=1e-5 rounds=2 evaluate.train_examples=64"
    " evaluate.batch_size=16"
)
TRANSFORM = transforms.Compose(
    [
        transforms.RandomResizedCrop(224),
        transforms.RandomHorizontalFlip(),
        transforms.ToTensor(),
        transforms.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225)),
    ]
)


def create_tiny_cnn() -> nn.Module:
    """Return a network whose step costs less than reading its batch."""
    layers = nn.Conv2d(3, 8, 16, stride=16), nn.ReLU(), nn.Flatten(), nn.Linear(8 * 14**2, CLASSES)
    return nn.Sequential(*layers)


MODELS: dict[str, Callable[[], nn.Module]] = {
    "tiny CNN": create_tiny_cnn,
    "ResNet-18": lambda: models.resnet18(num_classes=CLASSES),
}


def write_images(folder: Path, count: int) -> Path:
    """Write smooth random images; each of 200 is linked under many names."""
    rng = np.random.default_rng(0)
    paths = [folder / f"class_{i % CLASSES}" / f"image_{i:07}.jpg" for i in range(count)]
    for number, path in enumerate(paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        if number < 200:
            coarse = Image.fromarray(rng.integers(0, 256, (56, 56, 3), dtype=np.uint8))
            coarse.resize((224, 224)).save(path, quality=90)
        else:
            path.hardlink_to(paths[number % 200])
    return folder


def measure_peak(images: Path, settings: list[str]) -> int:
    """Return the peak resident bytes of a run."""
    with TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "fedlocal", *RUN.split(), f"dataset.path={images}"]
        # A fixed threshold returns freed batches at once, which keeps the peak from varying.
        environment = os.environ | {"MALLOC_MMAP_THRESHOLD_": "131072"}
        run = subprocess.Popen(
            [*command, *settings], cwd=folder, env=environment, stdout=subprocess.DEVNULL
        )
        _, status, usage = os.wait4(run.pid, 0)
    if status:
        sys.exit("the run failed")
    return 1024 * usage.ru_maxrss


def print_memory(folder: Path, streamed: list[int], loaded: list[int]) -> None:
    print(heading(("data", "files", "peak MB", "bytes for each further file")))
    for name, counts, more in (
        ("loaded", loaded, []),
        ("streamed", streamed, ["dataset.stream=true"]),
    ):
        before = None
        for count in counts:
            peak = measure_peak(write_images(folder / f"{name}{count}", count), more)
            growth = "" if before is None else f"{(peak - before[0]) / (count - before[1]):,.0f}"
            print(line([name, f"{count:,}", f"{peak / 1e6:.0f}", growth]), flush=True)
            before = peak, count


def iterate_plain_rounds(
    model: nn.Module, images: datasets.ImageFolder, workers: int
) -> Iterator[None]:
    """Train one round of FedAvg for each item."""
    rng, batches, local = np.random.default_rng(0), list[list[int]](), deepcopy(model)
    loader = DataLoader(
        images, batch_sampler=batches, num_workers=workers, persistent_workers=workers > 0
    )
    while True:
        batches[:] = rng.integers(len(images), size=(CLIENTS * STEPS, BATCH)).tolist()
        stream, total = iter(loader), {name: 0.0 for name in model.state_dict()}
        for _ in range(CLIENTS):
            local.load_state_dict(model.state_dict())
            optimizer = torch.optim.SGD(local.parameters(), lr=RATE)
            for _ in range(STEPS):
                x, y = next(stream)
                optimizer.zero_grad()
                nn.functional.cross_entropy(local(x), y).backward()
                optimizer.step()
            total = {name: total[name] + one / CLIENTS for name, one in local.state_dict().items()}
        model.load_state_dict(total)
        yield


def read_clocks() -> np.ndarray:
    """Return the wall time, and the CPU time of this process and its workers."""
    workers = (sum(one.cpu_times()[:2]) for one in psutil.Process().children())
    return np.array([time.perf_counter(), time.process_time() + sum(workers)])


def compare_rounds(
    model: nn.Module, images: datasets.ImageFolder, workers: int, rounds: int, program: Program
) -> list[str]:
    """Run a round of the plain loop after each round of fedlocal; return the cells of a row."""
    plain, marks = iterate_plain_rounds(deepcopy(model), images, workers), list[np.ndarray]()

    def take_turn(progress: object) -> None:
        marks.append(read_clocks())
        next(plain)
        marks.append(read_clocks())

    clients = [Subset(images, range(k, len(images), CLIENTS)) for k in range(CLIENTS)]
    # Run without `simulate`, whose callbacks would add a check of the gradient to every round.
    sim = prepare(
        Problem(model, clients, stream=True, workers=workers),
        Algorithm(strategies.fedavg(lr=RATE, period=STEPS), rounds + 3, BATCH),
        Environment(Vmapped(program=program), device="cpu"),
        Observation(Evaluate(every=10**6, train_examples=BATCH)),
    )
    with prefetch_worker_scope():
        run_rounds(SlotTrainer(sim).begin(), take_turn, free_old_states=True)
    # The first two rounds start workers and trace the step, and the last one evaluates.
    seconds = np.diff(marks, axis=0)[2:-1]
    theirs, ours = seconds[0::2][:rounds], seconds[1::2][:rounds]
    both = (ratios(ours[:, clock], theirs[:, clock]) for clock in (0, 1))
    return [f"{statistics.median(theirs[:, 0]):.2f}", *both]


def parse_counts(text: str) -> list[int]:
    return [int(part) for part in text.split(",") if part]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--files", type=parse_counts, default="2000,20000")
    parser.add_argument("--loaded", type=parse_counts, default="500,2000")
    parser.add_argument("--workers", type=parse_counts, default="0,2")
    parser.add_argument("--models", nargs="*", choices=MODELS, default=[*MODELS])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--program", default="auto", help="runtime.program")
    options = parser.parse_args()
    print(about("cpu"), "\n")
    with TemporaryDirectory() as name:
        print_memory(Path(name), options.files, options.loaded)
        images = datasets.ImageFolder(write_images(Path(name, "timed"), 2000), TRANSFORM)
        print("\n" + heading(("model", "workers", "the loop's round, s", "wall time", "CPU time")))
        for model in options.models:
            for workers in options.workers:
                cells = compare_rounds(
                    MODELS[model](), images, workers, options.rounds, options.program
                )
                print(line([model, workers, *cells]), flush=True)


if __name__ == "__main__":
    main()
