"""Train with torch's DDP, its PowerSGD hook, or its post-local SGD."""

from collections.abc import Iterator
from itertools import islice
from time import perf_counter

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

from benchmarks.links import read_time_and_bytes
from benchmarks.time_to_accuracy.protocol import (
    BATCH_SIZE,
    MAX_STEPS,
    SYNCHRONOUS_STEPS,
    TARGET_ACCURACY,
)
from benchmarks.time_to_accuracy.task import Arrival, Examples, Timing, Training


class TorchTraining(Training):
    """A plain loop around `DistributedDataParallel`."""

    def train_to_target(self, held_out: Examples) -> Arrival | None:
        model = self.create_model()
        x, y = held_out
        for step, loss in enumerate(islice(self._take_steps(model), MAX_STEPS), 1):
            if step % self.evaluation_steps:
                continue
            with torch.no_grad():
                correct = int((model(x).argmax(1) == y).sum())
            if correct / len(y) >= TARGET_ACCURACY:
                return Arrival(step, float(loss))
        return None

    def time_rounds(self, rounds: int) -> Timing:
        start, bytes_before = read_time_and_bytes()
        losses = self._take_steps(self.create_model())
        last_losses = islice(losses, self.period - 1, rounds * self.period, self.period)
        marks = [(perf_counter() - start, loss) for loss in last_losses]
        _, bytes_after = read_time_and_bytes()
        _, loss = marks[-1]
        return Timing([end for end, _ in marks], bytes_after - bytes_before, float(loss))

    def _take_steps(self, model: nn.Module) -> Iterator[Tensor]:
        """Train without end, and yield the loss of each step."""
        parallel = DistributedDataParallel(model)
        optimizer = self._configure(parallel)
        x, y = self.clients[dist.get_rank()]
        while True:
            order = torch.randperm(len(y))[len(y) % BATCH_SIZE :]
            for rows in order.split(BATCH_SIZE):
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(parallel(x[rows]), y[rows])
                loss.backward()
                optimizer.step()
                yield loss.detach()

    def _configure(self, parallel: DistributedDataParallel) -> torch.optim.Optimizer:
        """Register the method's hook, and return its optimizer."""
        optimizer = torch.optim.SGD(parallel.parameters(), self.trial["lr"])
        if self.method == "DDP with PowerSGD":
            # With error feedback, torch requires two uncompressed steps.
            state = powerSGD_hook.PowerSGDState(None, self.trial["rank"], start_powerSGD_iter=2)
            parallel.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        if self.method == "post-local SGD":
            state = post_localSGD_hook.PostLocalSGDState(
                None, None, SYNCHRONOUS_STEPS, post_local_gradient_allreduce=False
            )
            parallel.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
            # Steps count from 0, so the models are averaged just before each evaluation.
            averager = PeriodicModelAverager(self.period, self.period - 1)
            return PostLocalSGDOptimizer(optimizer, averager)
        return optimizer
