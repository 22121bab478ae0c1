"""`synchronize` on the simulated GPU, and its choice of a backend."""

from functools import partial

import pytest
import torch
import torch.distributed as dist

from fedlocal import synchronize
from fedlocal.slots.compress import QSGD
from fedlocal.user_loop.groups import _choose_backend
from tests.support import fake_cuda
from tests.support.equal_weights import cocod_sgd, double_compression, easgd, local_adam, vrl_sgd
from tests.support.user_loop import assert_equal, build_network, draw_batch, flatten, launch

STRATEGIES = [
    vrl_sgd(period=2, momentum=0.9, buffers="average"),
    vrl_sgd(period=2, uplink=QSGD(4)),
    double_compression(period=2),
    cocod_sgd(period=2),
    easgd(period=2),
    local_adam(period=2),
]


def train(strategy, device):
    """Resume within a round from a state that was loaded to the CPU."""
    rank = dist.get_rank()
    kind = (
        torch.optim.AdamW if strategy is STRATEGIES[-1] else partial(torch.optim.SGD, momentum=0.9)
    )
    for steps in range(3), range(3, 5):
        model = build_network(norm=True, seed=rank).to(device)
        optimizer = kind(model.parameters(), 0.01)
        sync = synchronize(model, optimizer, strategy)
        if steps[0]:
            sync.load_state_dict(torch.load("state.pt", "cpu", weights_only=True))
        for step in steps:
            x, y = (part.to(device) for part in draw_batch(rank, step))
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            sync.step()
        with sync.global_model():
            model(x)
        torch.save(copy_to_cpu(sync.state_dict()), "state.pt")
        sync.finish()
    return flatten(model.cpu())


def copy_to_cpu(value):
    if isinstance(value, dict):
        return {key: copy_to_cpu(part) for key, part in value.items()}
    if isinstance(value, list):
        return [*map(copy_to_cpu, value)]
    return value.cpu() if torch.is_tensor(value) else value


def train_on_both_devices():
    with fake_cuda.present():
        return [(train(strategy, "gpu"), train(strategy, "cpu")) for strategy in STRATEGIES]


@pytest.mark.extended
def test_the_simulated_gpu_equals_the_cpu(tmp_path):
    pairs, _ = launch(2, tmp_path, train_on_both_devices)
    for on_gpu, on_cpu in pairs:
        assert_equal(on_gpu, on_cpu, atol=1e-9)


@pytest.mark.parametrize(
    ("users", "device", "ours", "exchange"),
    [
        ("cuda:nccl", "cuda:1", "cpu:gloo,cuda:nccl", "cuda:1"),
        ("cpu:gloo,cuda:nccl", "cuda:0", "cpu:gloo,cuda:nccl", "cuda:0"),
        ("cpu:gloo,cuda:gloo", "cuda:0", "gloo", "cpu"),
        ("cuda:nccl", "cpu", "gloo", "cpu"),
    ],
)
def test_our_groups_also_carry_cpu_tensors(monkeypatch, users, device, ours, exchange):
    monkeypatch.setattr(dist, "get_backend_config", lambda: users)
    assert _choose_backend(torch.device(device)) == (ours, torch.device(exchange))
