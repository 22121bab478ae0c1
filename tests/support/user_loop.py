"""A small training script for `synchronize`, and its rules written by hand in one process."""

import os
import re
from collections.abc import Callable
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from fedlocal import synchronize
from tests.support.paths import ROOT
from tests.support.ranks import on_ranks

PERIOD = 3
# Three rounds and a partial one.
STEPS = 11


def launch(size, home, function, *arguments):
    """Return `function(*arguments)` of each rank of a new process group."""
    return on_ranks(size, home, _run_in_group, function, arguments)


def _run_in_group(function, arguments):
    rank, size = (int(os.environ[f"SLURM_{name}"]) for name in ("PROCID", "NTASKS"))
    address = f"tcp://127.0.0.1:{os.environ['MASTER_PORT']}"
    dist.init_process_group("gloo", address, timedelta(seconds=120), size, rank)
    result = function(*arguments)
    dist.barrier()
    return result


@contextmanager
def single_rank():
    dist.init_process_group(
        "gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timedelta(seconds=77)
    )
    try:
        yield
    finally:
        dist.destroy_process_group()


def read_manual_block(word):
    """Return the first block of code with this word on the page about `synchronize`."""
    page = (ROOT / "docs/run/own-script.md").read_text(encoding="utf-8")
    blocks = re.findall(r"```{ .python }\n(.*?)```", page, re.DOTALL)
    return next(block for block in blocks if word in block)


def build_network(norm=False, seed=0):
    torch.manual_seed(seed)
    layers = nn.Linear(6, 9), *[nn.BatchNorm1d(9)] * norm, nn.Tanh(), nn.Linear(9, 3)
    return nn.Sequential(*layers).double()


def draw_batch(rank, step):
    """Return a batch whose inputs and labels have another distribution on each rank."""
    generator = torch.Generator().manual_seed(1000 * rank + step)
    x = torch.randn(8, 6, generator=generator, dtype=torch.float64) + 0.5 * rank
    return x, (x[:, :3].argmax(1) + (x[:, 3] > 1) * rank) % 3


def compute_loss(model, rank, step):
    x, y = draw_batch(rank, step)
    return nn.functional.cross_entropy(model(x.to(next(model.parameters()).dtype)), y)


def flatten(model):
    """Return all parameters and buffers; all ranks of a sharded model must call this."""
    tensors = (getattr(t, "full_tensor", t.detach)() for t in model.state_dict().values())
    return torch.cat([tensor.double().flatten() for tensor in tensors])


def shard(model, width):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    shape = dist.get_world_size() // width, width
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("worker", "shard"))["shard"]
    fully_shard(model[0], mesh=mesh)
    return fully_shard(model, mesh=mesh)


@dataclass(frozen=True)
class Script:
    """The parts of a training script that are the same with and without `synchronize`."""

    build_model: Callable = build_network
    build_optimizer: Callable = lambda model: torch.optim.SGD(model.parameters(), 0.1)
    build_scheduler: Callable | None = None
    max_norm: float | None = None
    micro_batches: int = 1
    # Pairs of a rank and a step.
    skipped: tuple = ()

    def start(self, wrap=lambda model: model):
        model = wrap(self.build_model())
        optimizer = self.build_optimizer(model)
        return model, optimizer, self.build_scheduler and self.build_scheduler(optimizer)

    def compute_gradients(self, model, optimizer, ranks, step):
        optimizer.zero_grad()
        for part in range(self.micro_batches):
            is_last = part == self.micro_batches - 1
            with nullcontext() if is_last or not hasattr(model, "no_sync") else model.no_sync():
                losses = [compute_loss(model, rank, 100 * part + step) for rank in ranks]
                loss = sum(losses) / len(ranks)
                loss.backward()
        if self.max_norm:
            nn.utils.clip_grad_norm_(model.parameters(), self.max_norm)
        return loss

    def train(self, sync, model, optimizer, scheduler, steps):
        rank = dist.get_rank()
        for step in steps:
            loss = self.compute_gradients(model, optimizer, [rank], step)
            if (rank, step) not in self.skipped:
                optimizer.step()
            if scheduler:
                scheduler.step()
            sync.step(loss)

    def run(self, strategy, wrap=DistributedDataParallel, width=1):
        """Train on this rank, and return the final model as a vector."""
        model, optimizer, scheduler = self.start(wrap)
        sync = synchronize(model, optimizer, strategy, ranks_per_worker=width, examples=8)
        self.train(sync, model, optimizer, scheduler, range(STEPS))
        sync.finish()
        return flatten(model)


def run_by_hand(script, rule, workers=2, width=1):
    """Return the final model of a rule as a vector, without any code of fedlocal."""
    copies = [script.start() for _ in range(workers)]
    models = [model for model, _, _ in copies]
    trained = [[p for p in model.parameters() if p.requires_grad] for model in models]
    rule = rule(_read(trained[0]), workers)
    for first in range(0, STEPS, PERIOD):
        starts = torch.stack([*map(_read, trained)])
        steps = range(first, min(STEPS, first + PERIOD))
        lengths = torch.full((workers, len(steps)), torch.nan, dtype=torch.float64)
        for k, (model, optimizer, scheduler) in enumerate(copies):
            if rule.resets:
                optimizer.state.clear()
            velocity = 0.0
            for step in steps:
                script.compute_gradients(model, optimizer, range(k * width, (k + 1) * width), step)
                rule.correct(trained[k], k)
                if (k, step) not in script.skipped:
                    group = optimizer.param_groups[0]
                    velocity = group.get("momentum", 0) * velocity + 1
                    lengths[k, step - first] = group["lr"] * velocity
                    optimizer.step()
                if scheduler:
                    scheduler.step()
        ends = torch.stack([*map(_read, trained)])
        rule.share = len(steps) / PERIOD
        next_starts = rule.synchronize(starts, ends, lengths.nanmean(0).nansum())
        for parameters, start in zip(trained, next_starts.expand_as(ends), strict=True):
            nn.utils.vector_to_parameters(start.clone(), parameters)
        for buffers in zip(*(model.buffers() for model in models), strict=True):
            mean = torch.stack(buffers).double().mean(0)
            for buffer in buffers:
                buffer.copy_(mean)
    nn.utils.vector_to_parameters(next_starts.expand_as(ends).mean(0), trained[0])
    return flatten(models[0])


def _read(parameters):
    return nn.utils.parameters_to_vector(parameters).detach()


class Average:
    """Local SGD. `synchronize` maps models [K, P] and the steps' length to the next starts."""

    resets = False
    offsets = None
    # The round's steps, as a share of the period.
    share = 1.0

    def __init__(self, x, workers):
        pass

    def correct(self, parameters, worker):
        if self.offsets is None:
            return
        offsets = self.offsets[worker].split([p.numel() for p in parameters])
        for p, offset in zip(parameters, offsets, strict=True):
            p.grad = offset.view_as(p) + (0 if p.grad is None else p.grad)

    def synchronize(self, starts, ends, length):
        return ends.mean(0)


class VarianceReduced(Average):
    resets = True

    def __init__(self, x, workers):
        self.offsets = x.new_zeros(workers, len(x))

    def synchronize(self, starts, ends, length):
        self.offsets = self.offsets - (ends.mean(0) - ends) / length
        return ends.mean(0)


class Scaffold(VarianceReduced):
    own = mean = 0

    def synchronize(self, starts, ends, length):
        self.own = self.own - self.mean + (starts - ends) / length
        self.mean = self.own.mean(0)
        self.offsets = self.mean - self.own
        return ends.mean(0)


class OuterNesterov(Average):
    """DiLoCo's server, with a learning rate of 0.7 and a momentum of 0.9."""

    velocity = 0

    def synchronize(self, starts, ends, length):
        gradient = starts[0] - ends.mean(0)
        self.velocity = 0.9 * self.share * self.velocity + gradient
        return starts[0] - 0.7 * (gradient + 0.9 * self.velocity)


class Cocod(Average):
    def synchronize(self, starts, ends, length):
        return starts.mean(0) + ends - starts


class SparseBothWays(Average):
    """The largest third of each message, with error feedback."""

    up = down = 0

    def synchronize(self, starts, ends, length):
        wanted = self.up + ends - starts
        self.up = wanted - _keep_largest(wanted)
        mean = self.down + _keep_largest(wanted).mean(0)
        self.down = mean - _keep_largest(mean)
        return starts[0] + _keep_largest(mean)


def _keep_largest(values):
    kept = values.abs().topk(values.shape[-1] // 3).indices
    return torch.zeros_like(values).scatter(-1, kept, values.gather(-1, kept))


assert_equal = partial(torch.testing.assert_close, rtol=0, atol=1e-12)
