"""The process of one cell: it takes its first round, awaits its turn, and times further rounds."""

import cProfile
import os
import pstats
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Generator
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import mean, median
from time import perf_counter
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.profiler import ProfilerActivity, profile

from benchmarks.gpu_rounds.cases import Task, create_task
from benchmarks.gpu_rounds.cells import METHODS, Cell
from fedlocal.utils.machine.device import use_cudnn_determinism

# A peer takes at least this many rounds in each of its ways, and trains for at least this long.
PEER_ROUNDS, PEER_SECONDS = 3, 0.5
PROFILED_ROUNDS, PROFILED_KERNELS, PROFILED_FUNCTIONS = 3, 20, 50

Figures = dict[str, Any]
# Each `yield` lasts one round, and receives the arguments of `AfterRound`.
type Rounds[Result] = Generator[None, tuple[str, Callable[[], nn.Module]], Result]


class Options(NamedTuple):
    """The settings of a measurement; `rounds` is the number of fedlocal's timed rounds."""

    device: torch.device
    rounds: int
    is_tiny: bool
    profiles: bool


def serve_cell(cell: Cell, options: Options, rank: int, store: Path, parent: Connection) -> None:
    """Train until the parent ends the process.

    Rank 0 sends three dicts: after its first round, after the timed rounds, and when it is done.
    It begins the timed rounds at a message of the parent. An error sends a dict with "failed".
    """
    # Only the parent's lines belong on stdout.
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    try:
        task = create_task(cell.case, options.is_tiny, options.device)
        measurement = _measure_cell(cell, task, options, parent)

        def after_round(*report: Any) -> None:
            if rank == 0:
                measurement.send(report)

        with use_cudnn_determinism(True):
            next(measurement)
            cell.train(task, after_round, rank, store)
    except EOFError, BrokenPipeError:
        # The parent has ended.
        return
    except Exception as error:
        traceback.print_exc()
        parent.send({"failed": repr(error)[:300]})


def _measure_cell(cell: Cell, task: Task, options: Options, parent: Connection) -> Rounds[None]:
    device, initial = task.device, _flatten_parameters(task.model)
    began = _read_time(device)
    _, get_model = yield
    start = _read_time(device) - began
    change = float((_flatten_parameters(get_model()) - initial).norm())
    parent.send({"start_s": round(start, 1), "first_change": float(f"{change:.5g}")})
    parent.recv()

    is_ours = cell.kind in METHODS
    figures = yield from _time_ours(device, options.rounds) if is_ours else _time_peer(device)
    if device.type == "cuda":
        figures["peak_gb"] = round(torch.cuda.max_memory_allocated() / 1e9, 2)
    parent.send(figures)
    if options.profiles and is_ours:
        print(f"\nProfile of {cell.contender} on {cell.case}")
        yield from _print_profiles(device)
    sys.stdout.flush()
    parent.send({})
    parent.recv()


def _time_ours(device: torch.device, rounds: int) -> Rounds[Figures]:
    """Return the mean of all rounds, so that the checked and the slow ones count."""
    seconds, execution = [], ""
    for _ in range(rounds):
        execution, elapsed = yield from _time_round(device)
        seconds.append(elapsed)
    return {
        "ms": _to_milliseconds(mean(seconds)),
        "median_ms": _to_milliseconds(median(seconds)),
        "first_rounds_ms": [_to_milliseconds(one) for one in seconds[:8]],
        "rounds": rounds,
        "execution": execution,
    }


def _time_peer(device: torch.device) -> Rounds[Figures]:
    """Return the median round of the peer's fastest way, such as a number of streams."""
    ways = defaultdict[str, list[float]](list)
    while sum(map(sum, ways.values())) < PEER_SECONDS or min(map(len, ways.values())) < PEER_ROUNDS:
        way, elapsed = yield from _time_round(device)
        ways[way].append(elapsed)
    way, seconds = min(ways.items(), key=lambda item: median(item[1]))
    return {"ms": _to_milliseconds(median(seconds)), "rounds": len(seconds), "execution": way}


def _time_round(device: torch.device) -> Rounds[tuple[str, float]]:
    began = perf_counter()
    execution, _ = yield
    return execution, _read_time(device) - began


def _print_profiles(device: torch.device) -> Rounds[None]:
    """Print the costliest Python functions of a few rounds, and the costliest kernels of one."""
    with cProfile.Profile() as functions:
        for _ in range(PROFILED_ROUNDS):
            yield
    print(f"Python, in {PROFILED_ROUNDS} rounds:")
    for order, count in ("cumtime", PROFILED_FUNCTIONS), ("tottime", PROFILED_FUNCTIONS // 3):
        pstats.Stats(functions).strip_dirs().sort_stats(order).print_stats(count)
    sys.stdout.flush()

    is_gpu = device.type == "cuda"
    with profile(activities=[ProfilerActivity.CUDA if is_gpu else ProfilerActivity.CPU]) as events:
        yield from _time_round(device)
    kernels = [
        (microseconds / 1e3, event.count, event.key)
        for event in events.key_averages()
        if (microseconds := event.self_device_time_total if is_gpu else event.self_cpu_time_total)
    ]
    total, count = (sum(kernel[column] for kernel in kernels) for column in (0, 1))
    print(f"A round has {count} kernels, which sum to {total:.1f} ms; streams overlap them.")
    for milliseconds, count, name in sorted(kernels, reverse=True)[:PROFILED_KERNELS]:
        print(f"{milliseconds:9.2f} ms {count:7} x {name[:110]}")


def _read_time(device: torch.device) -> float:
    torch.get_device_module(device).synchronize()
    return perf_counter()


def _flatten_parameters(model: nn.Module) -> Tensor:
    return torch.cat([one.detach().cpu().flatten() for one in model.parameters()])


def _to_milliseconds(seconds: float) -> float:
    return round(1e3 * seconds, 2)
