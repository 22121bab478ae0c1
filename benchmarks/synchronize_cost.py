"""Compare the time, bytes and memory of `fedlocal.synchronize` with torch's post-local SGD.

Two ranks train a GPT in DDP with SGD. The methods take turns round by round. See links.py for the
requirements.
"""

import argparse
import os
import statistics
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

import fedlocal
import strategies
from benchmarks import timing
from benchmarks.links import DelayedLink, Loopback, read_time_and_bytes, run_ranks
from examples.gpt_ddp import GPT

TORCH = "torch's post-local SGD"
# A method with overlap would send during the next method's turn.
METHODS = (TORCH, "local_sgd", "diloco", "vrl_sgd", "double_compression")
PERIOD = 16
CONTEXT = 32


def configure_post_local_sgd(
    model: DistributedDataParallel, optimizer: torch.optim.Optimizer, period: int
) -> torch.optim.Optimizer:
    """Return the optimizer with which torch takes local steps from the start."""
    state = post_localSGD_hook.PostLocalSGDState(None, None, 0, post_local_gradient_allreduce=False)
    model.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
    # The constant mask would otherwise be broadcast in every step.
    model.broadcast_buffers = False
    return PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(period, period - 1))


class Training:
    """A GPT in DDP on one random batch."""

    def __init__(self, width: int, depth: int, batch_size: int) -> None:
        self.model = DistributedDataParallel(GPT(width, depth, CONTEXT))
        self.model_bytes = sum(p.nbytes for p in self.model.parameters())
        self._optimizer: torch.optim.Optimizer = torch.optim.SGD(self.model.parameters(), 0.003)
        self._batch = torch.randint(256, (batch_size, CONTEXT + 1))
        self._after_step: Callable[[], object] = lambda: None

    def attach(self, method: str, period: int = PERIOD) -> Training:
        if method == TORCH:
            self._optimizer = configure_post_local_sgd(self.model, self._optimizer, period)
        else:
            strategy = getattr(strategies, method)(period=period)
            self._after_step = fedlocal.synchronize(self.model, self._optimizer, strategy).step
        return self

    def take_steps(self, count: int) -> None:
        for _ in range(count):
            self._optimizer.zero_grad()
            self.model(self._batch).backward()
            self._optimizer.step()
            self._after_step()


def measure_time(rounds: int) -> list[str]:
    trainings = {name: Training(64, 2, 8).attach(name) for name in METHODS}
    seconds: dict[str, list[float]] = {name: [] for name in METHODS}
    sent: dict[str, list[int]] = {name: [] for name in METHODS}
    for training in trainings.values():
        training.take_steps(2 * PERIOD)
    for _ in range(rounds):
        for name, training in trainings.items():
            dist.barrier()
            began, bytes_before = read_time_and_bytes()
            training.take_steps(PERIOD)
            ended, _ = read_time_and_bytes()
            dist.barrier()
            seconds[name].append(ended - began)
            sent[name].append(read_time_and_bytes()[1] - bytes_before)
    lines = [timing.heading(["method", "ms of a round (least)", "ratio (least)", "bytes, ratio"])]
    for name in METHODS:
        ratio = timing.ratios(seconds[name], seconds[TORCH])
        byte_ratio = statistics.median(sent[name]) / statistics.median(sent[TORCH])
        cells = [name, timing.milliseconds(seconds[name]), ratio, f"{byte_ratio:.2f}"]
        lines.append(timing.line(cells))
    return lines


def measure_memory(method: str) -> list[str]:
    """Return the resident memory that a method adds to plain DDP, in copies of the model."""
    Training(8, 1, 1).attach(method, period=2).take_steps(2)
    training = Training(512, 8, 1)
    training.take_steps(3)
    Path("/proc/self/clear_refs").write_text("5")
    before = _read_memory("VmRSS")
    training.attach(method).take_steps(2 * PERIOD + 1)
    held, peak = ((_read_memory(key) - before) / training.model_bytes for key in ("VmRSS", "VmHWM"))
    return [
        timing.line([method, f"{training.model_bytes / 4e6:.1f}", f"{held:.1f}", f"{peak:.1f}"])
    ]


def _read_memory(key: str) -> int:
    status = Path("/proc/self/status").read_text()
    return 1024 * int(status.partition(f"{key}:")[2].split()[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--round-trip-ms", type=float, default=0, help="the link has no rate limit")
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--memory", nargs="+", metavar="METHOD", help="measure memory instead")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    command = ["-m", __spec__.name, "--inside"]
    if options.inside:
        dist.init_process_group("gloo")
        torch.manual_seed(dist.get_rank())
        lines = measure_memory(*options.memory) if options.memory else measure_time(options.rounds)
        dist.barrier()
        if dist.get_rank() == 0:
            print(*lines, sep="\n", flush=True)
    elif options.memory:
        # The allocator then returns freed vectors to the system at once.
        os.environ["MALLOC_MMAP_THRESHOLD_"] = "65536"
        print(timing.heading(["method", "million parameters", "held", "peak"]), flush=True)
        for method in options.memory:
            run_ranks(Loopback(), [*command, "--memory", method])
    else:
        print(timing.about("cpu"), flush=True)
        link = DelayedLink(None, options.round_trip_ms) if options.round_trip_ms else Loopback()
        run_ranks(link, [*command, "--rounds", str(options.rounds)])


if __name__ == "__main__":
    main()
