"""`synchronize` on torch's NCCL backend, above the mock library."""

import os
import runpy
from contextlib import closing, contextmanager
from copy import deepcopy
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import fedlocal
import strategies
from fedlocal.slots.compress import QSGD
from fedlocal.user_loop import model as slices
from tests.support.choices import sample
from tests.support.host_cuda.nccl.ranks import Ranks, read_counter
from tests.support.paths import ROOT
from tests.support.user_loop import (
    assert_equal,
    build_network,
    draw_batch,
    flatten,
    read_manual_block,
)

pytestmark = pytest.mark.extended

DENSE = ["local_sgd", "diloco", "vrl_sgd", "scaffold", "fedprox"]


@pytest.fixture(scope="module")
def on_gpus(tmp_path_factory):
    with closing(Ranks(tmp_path_factory.mktemp("nccl"))) as ranks:
        yield ranks.call


@contextmanager
def join_group():
    gpu = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(gpu)
    dist.init_process_group("nccl", device_id=gpu, timeout=timedelta(seconds=120))
    yield gpu
    dist.destroy_process_group()


def train(strategy, device, width, state=None):
    """Return the state after three steps, and the model after five; a given state skips three."""
    model = build_network(norm=True).to(device)
    group = dist.new_group(backend="gloo") if device.type == "cpu" else None
    model = DistributedDataParallel(model, process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    sync = fedlocal.synchronize(model, optimizer, strategy, ranks_per_worker=width, examples=8)
    if state is not None:
        sync.load_state_dict(deepcopy(state))
    for step in range(0 if state is None else 3, 5):
        x, y = (part.to(device) for part in draw_batch(dist.get_rank(), step))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        sync.step()
        if step == 2:
            state = deepcopy(sync.state_dict())
    sync.finish()
    return state, flatten(model).cpu()


def compare_devices(name, options, width):
    strategy, cpu = getattr(strategies, name)(period=2, **options), torch.device("cpu")
    with join_group() as gpu, patch.object(slices, "MIN_BUCKET_SIZE", 4):
        cpu_state, expected = train(strategy, cpu, width)
        before = read_counter("nccl_calls")
        gpu_state, model = train(strategy, gpu, width)
        assert read_counter("nccl_calls") > before
        assert_equal(model, expected, atol=1e-9)
        assert_equal(train(strategy, gpu, width, cpu_state)[1], expected, atol=1e-9)
        assert_equal(train(strategy, cpu, width, gpu_state)[1], expected, atol=1e-9)
    return len(cpu_state["buckets"]), len(gpu_state["buckets"])


@pytest.mark.parametrize(
    ("name", "options", "width"),
    [
        ("scaffold", {}, 1),
        ("vrl_sgd", {"uplink": QSGD(4)}, 1),
        ("cocod_sgd", {}, 1),
        pytest.param("diloco", {}, 2, marks=pytest.mark.slow),
    ],
)
def test_two_workers_equal_the_cpu_and_load_its_states(on_gpus, name, options, width):
    (on_cpu, on_gpu), *_ = on_gpus(2 * width, compare_devices, name, options, width)
    # A compressor needs the whole model.
    assert on_cpu == on_gpu == 1 if options else on_cpu > on_gpu > 1


def count_waits(name, num_layers):
    """Return the buckets, and the waits and NCCL calls of each step in two rounds of two."""
    counts = []
    with join_group() as gpu, patch.object(slices, "MIN_BUCKET_SIZE", 4):
        layers = [nn.Linear(8, 8, bias=False) for _ in range(num_layers)]
        model = DistributedDataParallel(nn.Sequential(*layers, nn.BatchNorm1d(8)).to(gpu))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        strategy = getattr(strategies, name)(period=2)
        sync = fedlocal.synchronize(model, optimizer, strategy, examples=8)
        x = torch.randn(4, 8).to(gpu)
        for _ in range(4):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            waits, calls = read_counter("host_waits"), read_counter("nccl_calls")
            optimizer.step()
            sync.step()
            counts.append((read_counter("host_waits") - waits, read_counter("nccl_calls") - calls))
        buckets = len(sync.state_dict()["buckets"])
        sync.finish()
    return buckets, *zip(*counts, strict=True)


@pytest.mark.parametrize("name", sample(DENSE, 5, keep=["scaffold", "diloco"]))
def test_only_the_last_step_of_a_round_waits(on_gpus, name):
    (buckets, waits, calls), _ = on_gpus(2, count_waits, name, 11)
    assert buckets == 12
    assert waits[::2] == calls[::2] == (0, 0)
    assert max(waits) <= 10
    # SCAFFOLD also sends its control variate, and one call averages BatchNorm's statistics.
    assert calls[-1] <= buckets * (2 if name == "scaffold" else 1) + 1


def resume_example():
    """Run the example's set-up, and then the manual's recipe twice; return its first steps."""
    recipe = read_manual_block("load_state_dict").replace("% 1000", "% 2")
    recipe = recipe.replace("...  # your own step", "model(batch).backward(); optimizer.step()")
    first_steps = []

    class Done(Exception):
        pass

    def run_recipe(model, optimizer, strategy):
        batch = torch.zeros(1, 33, dtype=torch.int64, device=model.device)
        for steps in 2, 3:
            names = {"dist": dist, "torch": torch, "Path": Path, "fedlocal": fedlocal}
            names |= dict(model=model, optimizer=optimizer, strategy=strategy)
            names |= dict(batch=batch, steps=steps)
            with patch.object(fedlocal, "synchronize", synchronize):
                exec(recipe, names)
            names["sync"].finish()
            first_steps.append(names["first_step"])
        raise Done

    synchronize = fedlocal.synchronize
    with patch.object(fedlocal, "synchronize", run_recipe), pytest.raises(Done):
        runpy.run_path(str(ROOT / "examples/gpt_ddp.py"), run_name="__main__")
    assert dist.get_backend() == "nccl"
    dist.destroy_process_group()
    return first_steps


def test_the_example_resumes_by_the_recipe_of_the_manual(on_gpus):
    assert on_gpus(2, resume_example) == [[0, 2], [0, 2]]
