"""Time and peak memory of FedAvg on three models, in fedlocal and in a plain PyTorch loop."""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from statistics import median
from threading import Event, Thread
from typing import NamedTuple

import psutil
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal import models
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.slots import Strategy
from fedlocal.slots.inner import SGD
from fedlocal.slots.period import ConstantPeriod
from fedlocal.utils.machine.device import read_synchronized_time
from fedlocal.utils.machine.memory import release_freed_memory

_LEARNING_RATE = 0.01
_VOCABULARY_SIZE = 65
# Rounds that a run is configured with, so that it is planned like a long one.
_PLANNED_ROUNDS = 1000

_Examples = tuple[Tensor, Tensor]
# Takes a round each time it is advanced, and yields how its steps are executed.
_Rounds = Iterator[str]
# Seconds between two readings on devices that keep no peak.
_INTERVAL = 0.005


class TimedCase(NamedTuple):
    """A model to benchmark on random examples.

    Attributes:
        name: The model's name in the report.
        model: Builds the model.
        shape: Shape of one example; a one-dimensional shape means tokens.
        batch: The batch size.
    """

    name: str
    model: Callable[[], nn.Module]
    shape: tuple[int, ...]
    batch: int


WORKLOADS = (
    TimedCase("LeNet-5", partial(models.lenet5, (1, 28, 28), 10), (1, 28, 28), 32),
    TimedCase("ResNet-18", partial(models.resnet18_gn, (3, 32, 32), 10), (3, 32, 32), 50),
    TimedCase(
        "GPT", partial(models.gpt, (128,), _VOCABULARY_SIZE, _VOCABULARY_SIZE, "mini"), (128,), 8
    ),
)


class BenchmarkSize(NamedTuple):
    """The size of a timed FedAvg run.

    Attributes:
        clients: Number of clients per round.
        steps: Number of local steps per client and round.
        rounds: Number of rounds.
    """

    clients: int
    steps: int
    rounds: int


class BenchmarkMeasurement(NamedTuple):
    """The measured time and memory of a workload.

    Attributes:
        seconds: Median time of a round, per client and local step.
        peak_bytes: Peak memory above that at the start.
        execution: Description of how the local steps were executed.
    """

    seconds: float
    peak_bytes: int
    execution: str


def benchmark_workload(
    workload: TimedCase, size: BenchmarkSize, device: torch.device
) -> tuple[BenchmarkMeasurement, BenchmarkMeasurement]:
    """Measure time and memory; return (fedlocal's cost, the plain PyTorch loop's cost)."""
    clients = [_generate_examples(workload, size.steps) for _ in range(size.clients)]
    arguments = workload, clients, size.steps, device
    pytorch_cost = _measure_rounds(_run_pytorch_rounds(*arguments), size, device)
    fedlocal_cost = _measure_rounds(_run_fedlocal_rounds(*arguments), size, device)
    return fedlocal_cost, pytorch_cost


def _measure_rounds(
    round_iterator: _Rounds, size: BenchmarkSize, device: torch.device
) -> BenchmarkMeasurement:
    """Run the rounds, and measure the median time per client step and the peak memory."""
    seconds = []
    execution = ""
    with track_peak_memory(device) as peak:
        for number in range(1, size.rounds + 1):
            began = read_synchronized_time(device)
            execution = next(round_iterator)
            # Rounds 1, 2, 4 and 8 record the step, or compare the recording with the model.
            if number & (number - 1):
                seconds.append(read_synchronized_time(device) - began)
        return BenchmarkMeasurement(
            median(seconds) / (size.clients * size.steps), peak(), execution
        )


def _generate_examples(workload: TimedCase, steps: int) -> _Examples:
    """Generate one client's random (inputs, targets) for this number of local steps."""
    shape = steps * workload.batch, *workload.shape
    if len(workload.shape) == 1:
        return torch.randint(_VOCABULARY_SIZE, shape), torch.randint(_VOCABULARY_SIZE, shape)
    return torch.randn(shape), torch.randint(10, shape[:1])


def _run_fedlocal_rounds(
    workload: TimedCase, clients: list[_Examples], steps: int, device: torch.device
) -> _Rounds:
    """Run endless rounds of FedAvg in fedlocal."""
    strategy = Strategy(SGD(_LEARNING_RATE), ConstantPeriod(steps))
    sim = prepare(
        Problem(workload.model(), clients),
        Algorithm(strategy, _PLANNED_ROUNDS, workload.batch),
        Environment(device=str(device)),
        Observation(Evaluate(every=_PLANNED_ROUNDS)),
    )
    state = init_run_state(sim)
    while True:
        state = run_single_round(sim, state)[0]
        yield sim.runner.about


def _run_pytorch_rounds(
    workload: TimedCase, clients: list[_Examples], steps: int, device: torch.device
) -> _Rounds:
    """Run endless rounds of FedAvg in plain PyTorch, with all examples on the device."""
    model = workload.model().to(device)
    clients = [(x.to(device), y.to(device)) for x, y in clients]
    optimizer = torch.optim.SGD(model.parameters(), _LEARNING_RATE)
    server = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    while True:
        mean = {name: torch.zeros_like(tensor) for name, tensor in server.items()}
        for x, y in clients:
            model.load_state_dict(server)
            for rows in torch.randperm(len(x), device=device).view(steps, -1):
                optimizer.zero_grad()
                F.cross_entropy(model(x[rows]).flatten(0, -2), y[rows].flatten()).backward()
                optimizer.step()
            for name, tensor in model.state_dict().items():
                mean[name].add_(tensor, alpha=1 / len(clients))
        server = mean
        yield "plain loop"


@contextmanager
def track_peak_memory(device: torch.device) -> Iterator[Callable[[], int]]:
    """Track a device's memory; yield a function that returns its peak growth so far, in bytes.

    On CUDA these are the bytes of tensors. On a CPU the resident size of the process is sampled.
    """
    gc.collect()
    module = torch.get_device_module(device)
    if hasattr(module, "max_memory_allocated"):
        module.reset_peak_memory_stats(device)
        before = module.memory_allocated(device)
        yield lambda: module.max_memory_allocated(device) - before
        return
    release_freed_memory()
    process = psutil.Process()
    ended = Event()
    read = getattr(module, "current_allocated_memory", lambda: process.memory_info().rss)
    before = peak = read()

    def sample() -> None:
        nonlocal peak
        while not ended.wait(_INTERVAL):
            peak = max(peak, read())

    Thread(target=sample, daemon=True).start()
    try:
        yield lambda: peak - before
    finally:
        ended.set()
