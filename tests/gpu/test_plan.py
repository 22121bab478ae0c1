"""The default plan for a GPU batches clients only where that pays."""

from copy import deepcopy

import pytest
import torch
import torchvision
from torch import nn

import strategies
from fedlocal import models
from fedlocal.api import prepare
from fedlocal.api.definition import Environment, Method, Observation, Problem
from fedlocal.objective import construction
from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.rounds.run_loop import advance
from fedlocal.rounds.simulation import initial_state
from fedlocal.runtime.tracing import backends, cuda_graphs
from fedlocal.runtime.vmapped import VmappedRunner
from tests import fake_cuda

IMAGE, CLIENTS, STEPS, BATCH = (3, 32, 32), 10, 10, 50


@pytest.fixture(autouse=True)
def only_counted(monkeypatch):
    """Count replays without computing them; other tests check their numbers, and the trials."""
    gpu = fake_cuda.gpu
    monkeypatch.setattr(fake_cuda.Graph, "replay", lambda graph: gpu.count.update(graph.work))
    monkeypatch.setattr(cuda_graphs, "_is_near", lambda *_: True)
    monkeypatch.setattr(VmappedRunner, "_compares", lambda *_: False)
    monkeypatch.setattr(construction, "is_rowwise", lambda *_: True)
    monkeypatch.setattr(construction, "check_gradient", lambda *_: None)
    monkeypatch.setattr(construction, "NUM_TRIAL_EXAMPLES", 2)
    # The compiler has no code for the stand-in.
    monkeypatch.setattr(backends, "can_compile", lambda: False)


def first_round(model):
    clients = [(torch.randn(BATCH, *IMAGE), torch.randint(10, (BATCH,)))] * CLIENTS
    method = Method(strategies.fedavg(0.01, STEPS), 1000, BATCH, 1.0, 0)
    observation = Observation(Evaluate(every=1000))
    sim = prepare(Problem(model, clients), method, Environment(device="gpu"), observation)
    return sim, advance(sim, initial_state(sim))[0]


def shares_of_plain(gpu, model):
    """Return the plan, and a whole round's kernels and bytes as shares of those of plain steps."""
    sim, state = first_round(model)
    gpu.reset()
    advance(sim, state)
    ours, plain = gpu.count, deepcopy(model).to("gpu")
    optimizer = torch.optim.SGD(plain.parameters(), 0.01, foreach=True)
    x, y = sim.objective.x[:BATCH], sim.objective.y[:BATCH]
    gpu.reset()
    nn.functional.cross_entropy(plain(x), y).backward()
    optimizer.step()
    shares = [ours[kind] / (CLIENTS * STEPS * gpu.count[kind]) for kind in ("kernels", "bytes")]
    return sim.cohort.about, *shares


@pytest.mark.parametrize("make", [models.resnet18_gn, models.resnet20_gn])
def test_a_large_convolutional_network_costs_what_plain_pytorch_does(gpu, make):
    about, kernels, moved = shares_of_plain(gpu, make(IMAGE, 10))
    assert about == "sequential: 10 clients; local steps recorded and captured as a CUDA graph"
    assert 1 <= kernels <= 1.1 and 1 <= moved <= 1.1


def test_running_statistics_take_no_further_kernels(gpu):
    about, kernels, moved = shares_of_plain(gpu, torchvision.models.resnet18(num_classes=10))
    assert about.startswith("sequential") and 0.9 <= kernels <= 1.1
    # Its activations are so small that the flat gradient and the round's copies of the model count.
    assert moved <= 1.4


@pytest.mark.parametrize("make", [models.lenet5, models.mlp])
def test_a_small_model_is_batched(gpu, make):
    about, kernels, moved = shares_of_plain(gpu, make(IMAGE, 10))
    assert about.startswith("vectorised: 10 clients at once") and kernels < 0.25 and moved < 1.7


def test_groups_fit_into_a_third_of_the_memory(gpu):
    gpu.total_memory = 30 << 20
    sim, _ = first_round(models.lenet5(IMAGE, 10))
    assert sim.cohort.about.startswith("chunked")
    (pool,) = {graph.pool for graph in gpu.graphs}
    assert gpu.total_memory / 9 < pool.size[0] <= gpu.total_memory / 3
