"""The default plan for a GPU batches clients only where that pays."""

from copy import deepcopy

import pytest
import torch
import torchvision
from torch import nn

import strategies
from fedlocal import Evaluate, Vmapped, models
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.objective import construction
from fedlocal.objective.checks import batch_checks, set_sample
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.runtime import lane
from fedlocal.runtime.tracing import backends
from fedlocal.runtime.tracing.traced_function import TracedFunction
from tests.support import fake_cuda
from tests.support.choices import sample

pytestmark = pytest.mark.extended

IMAGE, CLIENTS, STEPS, BATCH = (3, 32, 32), 10, 10, 50
KINDS = "kernels", "bytes"


@pytest.fixture(autouse=True)
def only_counted(monkeypatch):
    """Count replays without computing them; other tests check their numbers, and the trials."""
    gpu = fake_cuda.gpu
    monkeypatch.setattr(fake_cuda.Graph, "replay", lambda graph: gpu.count.update(graph.work))
    monkeypatch.setattr(lane, "_is_replay_close", lambda *_: True)
    monkeypatch.setattr(
        TracedFunction, "_check_program", lambda self, _, eager: self._build_program(eager.trees)
    )
    monkeypatch.setattr(construction, "is_output_batch_independent", lambda *_: True)
    monkeypatch.setattr(construction, "check_gradient_matches_backward", lambda *_: None)
    for module in (batch_checks, set_sample):
        monkeypatch.setattr(module, "NUM_TRIAL_EXAMPLES", 2)
    # The compiler has no code for the stand-in.
    monkeypatch.setattr(backends, "can_compile", lambda: False)


def first_round(model):
    clients = [(torch.randn(BATCH, *IMAGE), torch.randint(10, (BATCH,)))] * CLIENTS
    method = Algorithm(strategies.fedavg(0.01, STEPS), 1000, BATCH, 1.0, 0)
    observation = Observation(Evaluate(every=1000))
    sim = prepare(
        Problem(model, clients), method, Environment(Vmapped(lanes=1), "gpu"), observation
    )
    return sim, run_single_round(sim, init_run_state(sim))[0]


def plain_round(gpu, model, x, y):
    """Return the counts of a step, and of a round of FedAvg as one writes it by hand."""
    model = deepcopy(model).to("gpu")
    optimizer = torch.optim.SGD(model.parameters(), 0.01, foreach=True)
    server, rows = deepcopy(model.state_dict()), torch.arange(BATCH, device="gpu")
    gpu.reset()
    nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
    optimizer.step()
    step = gpu.count
    gpu.reset()
    model.load_state_dict(server)
    for name, tensor in model.state_dict().items():
        server[name].add_(tensor)
    return step, {kind: CLIENTS * (STEPS * step[kind] + gpu.count[kind]) for kind in KINDS}


def shares_of_plain(gpu, model):
    """Return the plan, and the kernels and bytes of a step and of a round by the plain ones."""
    sim, state = first_round(model)
    gpu.reset()
    run_single_round(sim, state)
    whole, (graph,) = gpu.count, gpu.graphs
    width = 1 if sim.runner.about.startswith("sequential") else CLIENTS
    plain_step, plain = plain_round(gpu, model, sim.objective.x, sim.objective.y)
    step = [graph.work[kind] / width / plain_step[kind] for kind in KINDS]
    return sim.runner.about, step, [whole[kind] / plain[kind] for kind in KINDS]


def torchvision_resnet18(_, classes):
    """Its activations are so small that copies of the model count."""
    return torchvision.models.resnet18(num_classes=classes)


@pytest.mark.parametrize(
    "make", sample([models.resnet18_gn, models.resnet20_gn, torchvision_resnet18], 3)
)
def test_a_large_convolutional_network_costs_what_plain_pytorch_does(gpu, make):
    about, step, whole = shares_of_plain(gpu, make(IMAGE, 10))
    assert about == "sequential: 10 clients; local steps recorded and captured as a CUDA graph"
    assert all(0.8 <= share <= 1.1 for share in step + whole)


@pytest.mark.parametrize(
    "make",
    [
        models.lenet5,
        *(
            pytest.param(one, marks=pytest.mark.slow)
            for one in (models.logistic, models.cnn, models.dropout_cnn, models.mlp)
        ),
    ],
)
def test_a_small_model_is_batched(gpu, make):
    # The trial of vmap fails for rare draws of weights and images.
    torch.manual_seed(0)
    about, *shares = shares_of_plain(gpu, make(IMAGE, 10))
    assert about.startswith("vectorised: 10 clients at once")
    assert all(kernels < 0.4 and 0.8 <= moved <= 1.1 for kernels, moved in shares)


def test_groups_fit_into_a_third_of_the_memory(gpu):
    gpu.total_memory = 30 << 20
    sim, _ = first_round(models.lenet5(IMAGE, 10))
    assert sim.runner.about.startswith("chunked")
    (pool,) = {graph.pool for graph in gpu.graphs}
    assert gpu.total_memory / 9 < pool.size[0] <= gpu.total_memory / 3


@pytest.mark.parametrize(("clients", "is_captured"), [(4, False), (5, True)])
def test_the_steps_of_all_clients_count_toward_a_graph(gpu, clients, is_captured):
    data = [(torch.randn(4, 3), torch.arange(4) % 2)] * clients
    method = Algorithm(strategies.fedavg(0.1, 2), 50)
    sim = prepare(
        Problem(nn.Linear(3, 2), data), method, Environment(Vmapped(1), "gpu"), Observation()
    )
    run_single_round(sim, init_run_state(sim))
    assert ("captured as a CUDA graph" in sim.runner.about) == is_captured
