"""A small GPT's validation loss after equal wall time on a slow link, for torch's methods and ours.

Two ranks train on the first 80 % of a text, by bytes. Each method has twelve trials, which are
scored on the next 10 %. Its best trial then runs with three other seeds, and is scored on the last
10 %. The clock drives the cosine schedule, and ends a run in time for its last exchange. See
links.py for the requirements.
"""

import argparse
import gzip
import statistics
import sys
import tempfile
from collections.abc import Callable
from itertools import count, product
from math import cos, pi
from pathlib import Path
from time import perf_counter
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.parallel import DistributedDataParallel

import strategies
from benchmarks import timing
from benchmarks.links import DelayedLink, run_ranks
from benchmarks.synchronize_cost import configure_post_local_sgd
from examples.gpt_ddp import GPT
from fedlocal import Strategy, synchronize
from fedlocal.slots.compress import Identity, TopK

LINK = DelayedLink(mbit=20, round_trip_ms=20)
WIDTH = 128
CONTEXT = 32
BATCH_SIZE = 16
WARMUP_SHARE = 0.1
SEEDS = (1, 2, 3)


class Trial(NamedTuple):
    method: str
    lr: float
    period: int = 1
    rank: int = 0


_RATES = (0.001, 0.003, 0.01, 0.03)
_PERIODS = (4, 16, 64)
_STRATEGIES: dict[str, Callable[[int], Strategy]] = {
    "diloco": lambda period: strategies.diloco(period=period),
    "compressed Local SGD": lambda period: strategies.double_compression(
        period=period, uplink=TopK(0.1), downlink=Identity()
    ),
}
TRIALS = [
    [Trial("DDP", lr) for lr in (round(0.001 * 30 ** (i / 11), 4) for i in range(12))],
    [Trial("DDP with PowerSGD", lr, rank=rank) for lr, rank in product(_RATES, (2, 8, 32))],
    *(
        [Trial(method, lr, period) for lr, period in product(_RATES, _PERIODS)]
        for method in ("post-local SGD", *_STRATEGIES)
    ),
]
METHODS = [trials[0].method for trials in TRIALS]


class SharedClock:
    """A clock that shows both ranks the same times, through a file instead of the slow link."""

    def __init__(self, path: str) -> None:
        self._store = dist.FileStore(path, dist.get_world_size())
        self._readings = count()

    def read(self) -> float:
        """Return the time at which the first rank made this reading."""
        return float(self._store.compare_set(str(next(self._readings)), "", str(perf_counter())))


class Outcome(NamedTuple):
    model: GPT
    steps: int
    seconds: float


def train(trial: Trial, windows: Tensor, clock: SharedClock, budget: float, seed: int) -> Outcome:
    torch.manual_seed(seed)
    # With gloo, PowerSGD hangs on several buckets.
    model = DistributedDataParallel(
        GPT(WIDTH, 2, CONTEXT), bucket_cap_mb=100 if trial.rank else None
    )
    # The constant mask would otherwise be broadcast in every step.
    model.broadcast_buffers = False
    optimizer = torch.optim.AdamW(model.parameters(), trial.lr, betas=(0.9, 0.95))
    torch.manual_seed(2 * seed + dist.get_rank())
    dist.barrier()
    began = clock.read()
    sync = None
    if trial.method in _STRATEGIES:
        sync = synchronize(model, optimizer, _STRATEGIES[trial.method](trial.period))
    elif trial.method == "post-local SGD":
        optimizer = configure_post_local_sgd(model, optimizer, trial.period)
    elif trial.rank:
        # With error feedback, torch requires two uncompressed steps.
        state = powerSGD_hook.PowerSGDState(None, trial.rank, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    steps = 0
    # The duration of the last step that ended a round.
    exchange_seconds = 0.0
    elapsed = clock.read() - began
    while elapsed + exchange_seconds < budget:
        for group in optimizer.param_groups:
            group["lr"] = trial.lr * _schedule(elapsed / budget)
        optimizer.zero_grad()
        model(windows[torch.randint(len(windows), (BATCH_SIZE,))]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if sync:
            sync.step()
        steps += 1
        previous, elapsed = elapsed, clock.read() - began
        if steps % trial.period == 0:
            exchange_seconds = elapsed - previous
    if sync:
        sync.finish()
    elif steps % trial.period:
        average_parameters(model.parameters(), dist.group.WORLD)
    return Outcome(model.module, steps, clock.read() - began)


def _schedule(progress: float) -> float:
    """Warm up linearly, and decay by a cosine to a tenth."""
    return min(1, progress / WARMUP_SHARE) * (0.55 + 0.45 * cos(pi * min(1, progress)))


def race(text: bytes, clock: SharedClock, budget: float, methods: list[str]) -> list[str]:
    tokens = torch.tensor([*text])
    training, tuning, validation = tokens.tensor_split([len(text) * 8 // 10, len(text) * 9 // 10])
    windows = training.unfold(0, CONTEXT + 1, 1)

    def run(trial: Trial, held_out: Tensor, seed: int) -> tuple[float, float, int]:
        model, steps, seconds = train(trial, windows, clock, budget, seed)
        with torch.no_grad():
            loss = model(held_out.unfold(0, CONTEXT + 1, CONTEXT)[::4]).nan_to_num(torch.inf)
        dist.broadcast(loss, 0)
        if dist.get_rank() == 0:
            print(f"{trial}, seed {seed}: {loss:.3f}, {steps} steps, {seconds:.1f} s", flush=True)
        return float(loss), seconds, steps

    # The first steps of a process are slow.
    train(TRIALS[0][0], windows, clock, budget=2, seed=0)
    lines = [timing.heading(["method", "trial", "steps", "seconds", "validation loss"])]
    for trials in (TRIALS[METHODS.index(method)] for method in methods):
        best = min(trials, key=lambda trial: run(trial, tuning, seed=0))
        losses, seconds, steps = zip(*(run(best, validation, seed) for seed in SEEDS), strict=True)
        setting = f"rank={best.rank}" if best.rank else f"period={best.period}"
        loss = f"{statistics.mean(losses):.3f} ({min(losses):.3f} to {max(losses):.3f})"
        cost = round(statistics.mean(steps)), f"{statistics.mean(seconds):.1f}"
        lines.append(timing.line([best.method, f"lr={best.lr} {setting}", *cost, loss]))
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path, help="a text file, which may be gzipped")
    parser.add_argument("--seconds", type=float, default=20, help="the wall time of each run")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--clock-file", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.clock_file:
        print(timing.about("cpu"), flush=True)
        with tempfile.TemporaryDirectory() as folder:
            command = ["-m", __spec__.name, *sys.argv[1:], "--clock-file", f"{folder}/clock"]
            return run_ranks(LINK, command)
    dist.init_process_group("gloo")
    data = options.text.read_bytes()
    text = gzip.decompress(data) if options.text.suffix == ".gz" else data
    lines = race(text, SharedClock(options.clock_file), options.seconds, options.methods)
    if dist.get_rank() == 0:
        print(*lines, sep="\n")


if __name__ == "__main__":
    main()
