"""A small GPT's validation loss after equal wall time on a slow link, for torch's methods and ours.

Two ranks train on the first 80 % of a text, by bytes. Each method has four trials, which are scored
on the next 10 %. Its best trial then runs with three other seeds, and is scored on the last 10 %.
The steps of a run follow from a measured time per round, so that a cosine schedule can span them.
See links.py for the requirements.
"""

import argparse
import gzip
import statistics
import sys
from collections.abc import Callable
from functools import cache
from itertools import product
from math import cos, pi
from pathlib import Path
from time import perf_counter
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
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


_RATES = (0.003, 0.01)
_PERIODS = (8, 32)
_STRATEGIES: dict[str, Callable[[int], Strategy]] = {
    "diloco": lambda period: strategies.diloco(period=period),
    "compressed Local SGD": lambda period: strategies.double_compression(
        period=period, uplink=TopK(0.1), downlink=Identity()
    ),
}
TRIALS = [
    [Trial("DDP", lr) for lr in (0.002, 0.003, 0.006, 0.01)],
    [Trial("DDP with PowerSGD", lr, rank=rank) for lr, rank in product(_RATES, (2, 8))],
    *(
        [Trial(method, lr, period) for lr, period in product(_RATES, _PERIODS)]
        for method in ("post-local SGD", *_STRATEGIES)
    ),
]
METHODS = [trials[0].method for trials in TRIALS]


class Outcome(NamedTuple):
    model: GPT
    # The time from the start to the end of each round.
    ends: list[float]


def train(trial: Trial, windows: Tensor, rounds: int, seed: int) -> Outcome:
    torch.manual_seed(seed)
    steps = rounds * trial.period
    # With gloo, PowerSGD hangs on several buckets.
    model = DistributedDataParallel(
        GPT(WIDTH, 2, CONTEXT), bucket_cap_mb=100 if trial.rank else None
    )
    # The constant mask would otherwise be broadcast in every step.
    model.broadcast_buffers = False
    optimizer = torch.optim.AdamW(model.parameters(), trial.lr, betas=(0.9, 0.95))
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda t: _schedule((t + 1) / steps))
    torch.manual_seed(2 * seed + dist.get_rank())
    dist.barrier()
    began = perf_counter()
    sync = None
    if trial.method in _STRATEGIES:
        sync = synchronize(model, optimizer, _STRATEGIES[trial.method](trial.period))
    elif trial.method == "post-local SGD":
        optimizer = configure_post_local_sgd(model, optimizer, trial.period)
    elif trial.rank:
        # With error feedback, torch requires two uncompressed steps.
        state = powerSGD_hook.PowerSGDState(None, trial.rank, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    ends = []
    for step in range(1, steps + 1):
        optimizer.zero_grad()
        model(windows[torch.randint(len(windows), (BATCH_SIZE,))]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        if sync:
            sync.step()
        if step % trial.period == 0:
            ends.append(perf_counter() - began)
    if sync:
        sync.finish()
    ends[-1] = perf_counter() - began
    return Outcome(model.module, ends)


def _schedule(progress: float) -> float:
    """Warm up linearly, and decay by a cosine to a tenth."""
    return min(1, progress / WARMUP_SHARE) * (0.55 + 0.45 * cos(pi * min(1, progress)))


def race(text: bytes, budget: float, methods: list[str]) -> list[str]:
    tokens = torch.tensor([*text])
    training, tuning, validation = tokens.tensor_split([len(text) * 8 // 10, len(text) * 9 // 10])
    windows = training.unfold(0, CONTEXT + 1, 1)

    @cache
    def count_rounds(trial: Trial) -> int:
        """Return the rounds that fit into the budget; the first two also pay for the start."""
        ends = train(trial, windows, 2 + max(2, 12 // trial.period), seed=0).ends[1:]
        seconds = (ends[-1] - ends[0]) / (len(ends) - 1)
        rounds = [max(1, 2 + round((budget - ends[0]) / seconds))]
        dist.broadcast_object_list(rounds)
        return rounds[0]

    def run(trial: Trial, held_out: Tensor, seed: int) -> tuple[float, float, int]:
        rounds = count_rounds(trial._replace(lr=_RATES[0]))
        model, ends = train(trial, windows, rounds, seed)
        with torch.no_grad():
            loss = model(held_out.unfold(0, CONTEXT + 1, CONTEXT)[::4])
        dist.broadcast(loss, 0)
        if dist.get_rank() == 0:
            print(f"{trial}, seed {seed}: {loss:.3f} after {ends[-1]:.1f} s", flush=True)
        return float(loss), ends[-1], rounds * trial.period

    # The first steps of a process are slow.
    train(TRIALS[0][0], windows, rounds=2, seed=0)
    lines = [timing.heading(["method", "trial", "steps", "seconds", "validation loss"])]
    for trials in (TRIALS[METHODS.index(method)] for method in methods):
        best = min(trials, key=lambda trial: run(trial, tuning, seed=0))
        losses, seconds, steps = zip(*(run(best, validation, seed) for seed in SEEDS), strict=True)
        setting = f"rank={best.rank}" if best.rank else f"period={best.period}"
        loss = f"{statistics.mean(losses):.3f} ({min(losses):.3f} to {max(losses):.3f})"
        cells = best.method, f"lr={best.lr} {setting}", steps[0], f"{statistics.mean(seconds):.1f}"
        lines.append(timing.line([*cells, loss]))
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path, help="a text file, which may be gzipped")
    parser.add_argument("--seconds", type=float, default=20, help="the wall time of each run")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.inside:
        print(timing.about("cpu"), flush=True)
        return run_ranks(LINK, ["-m", __spec__.name, *sys.argv[1:], "--inside"])
    dist.init_process_group("gloo")
    data = options.text.read_bytes()
    text = gzip.decompress(data) if options.text.suffix == ".gz" else data
    lines = race(text, options.seconds, options.methods)
    if dist.get_rank() == 0:
        print(*lines, sep="\n")


if __name__ == "__main__":
    main()
