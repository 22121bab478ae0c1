"""Planning traces and computes only what its decisions need."""

from collections import Counter

import pytest
import torch
from torch import nn

from fedlocal import Vmapped, simulate
from fedlocal.runtime import execution_plan, groups
from fedlocal.runtime.execution_plan import StepProbe
from fedlocal.runtime.tracing import trace
from fedlocal.runtime.tracing.backends import count_flops, count_graph_flops
from fedlocal.utils.torch_private import is_fake_tensor, is_in_func_transform
from strategies import diloco, fedavg, scaffold

pytestmark = pytest.mark.extended


@pytest.fixture
def counts(monkeypatch):
    """Count the gradients that are computed for their operations, and the trials of vmap."""
    counts = Counter()

    def count(owner, name, key):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given: counts.update([key]) or function(*given))

    count(StepProbe, "count_gradient_flops", "counted gradient")
    count(execution_plan, "find_batching_obstacle", "vmap trial")
    return counts


def planned(counts, model, runtime, shape, batch_size=4, strategy=None, clients=6):
    """Train for two rounds, count the traces of the model, and return the description."""

    def note(module, given):
        if is_fake_tensor(torch.func.debug_unwrap(given[0])):
            counts["vmapped trace" if is_in_func_transform() else "single trace"] += 1

    model.register_forward_pre_hook(note)
    data = [(torch.randn(batch_size, *shape), torch.arange(batch_size) % 3)] * clients
    strategy = strategy or fedavg(0.01, 2)
    return simulate(model, data, strategy, 2, batch_size, runtime=runtime, device="cpu").executor


def perceptron(width):
    return nn.Sequential(nn.Linear(1024, width), nn.ReLU(), nn.Linear(width, 3))


@pytest.mark.parametrize(
    "strategy",
    [fedavg(0.01, 2), scaffold(0.01, 2), pytest.param(diloco(0.01, 2), marks=pytest.mark.slow)],
)
def test_a_large_model_is_traced_once_and_without_vmap(counts, strategy):
    runtime = Vmapped(program="recorded")
    about = planned(counts, perceptron(1100), runtime, (1024,), strategy=strategy)
    assert about.startswith("sequential: 6 clients") and "recorded" in about
    assert counts == {"single trace": 1}


def test_a_large_model_is_not_traced_for_a_direct_run(counts):
    about = planned(counts, perceptron(1100), Vmapped(program="direct"), (1024,), clients=2)
    assert "two clients together would need more than 32 MiB" in about
    assert not counts


def test_a_small_model_with_a_large_step_is_traced_once_and_without_vmap(counts):
    layers = nn.Conv2d(32, 32, 3), nn.AdaptiveAvgPool2d(1), nn.Flatten()
    runtime = Vmapped(program="recorded")
    about = planned(counts, nn.Sequential(*layers), runtime, (32, 64, 64), 16, clients=2)
    assert about.startswith("sequential: 2 clients")
    assert counts == {"counted gradient": 1, "single trace": 1}


@pytest.mark.parametrize("settings", [{"executor": "sequential"}, {"clients_per_batch": 1}])
def test_a_sequential_run_is_traced_once_and_without_vmap(monkeypatch, counts, settings):
    monkeypatch.setattr(execution_plan, "MIN_THREADED_FLOPS", 0)
    about = planned(counts, perceptron(100), Vmapped(program="recorded", **settings), (1024,), 32)
    assert about == "sequential: 6 clients, in parallel threads; local steps recorded"
    assert counts == {"counted gradient": 1, "single trace": 1}


def test_vmap_is_not_tried_for_groups_of_one_that_run_side_by_side(monkeypatch, counts):
    monkeypatch.setattr(execution_plan, "MIN_THREADED_FLOPS", 0)
    monkeypatch.setattr(groups, "MIN_FLOPS_PER_OP", 0)
    about = planned(counts, perceptron(8), Vmapped(program="recorded"), (1024,), clients=3)
    assert about == "sequential: 3 clients, in parallel threads; local steps recorded"
    assert "vmap trial" not in counts


def test_groups_of_a_small_model_are_planned_under_vmap_only(counts):
    about = planned(counts, perceptron(8), Vmapped(None, "chunked", "recorded"), (1024,))
    assert about == "vectorised: 6 clients at once; local steps recorded"
    # One trace for the memory of a client, and one of the group.
    assert counts == {"vmapped trace": 2, "vmap trial": 1}


def test_a_large_model_that_cannot_be_traced_is_counted_by_its_gradient(counts):
    class Branching(nn.Linear):
        def forward(self, x):
            return super().forward(x if x.sum() > 0 else -x)

    about = planned(counts, Branching(1024, 1100), Vmapped(program="recorded"), (1024,), clients=2)
    assert about.startswith(
        "sequential: 2 clients; local steps run eagerly, as they cannot be recorded"
    )
    assert counts == {"counted gradient": 1, "single trace": 2}


@pytest.mark.parametrize("mapped", [False, True])
def test_a_graph_has_the_operation_count_of_its_execution(mapped):
    def loss(kernel, weight, x):
        hidden = nn.functional.conv2d(x, kernel).relu().flatten(1)
        return (nn.functional.linear(hidden, weight) + torch.zeros(5)).square().sum()

    gradient = torch.func.grad(loss, (0, 1))
    tensors = torch.randn(2, 4, 3, 3, 3), torch.randn(2, 5, 16), torch.randn(2, 6, 3, 4, 4)
    tensors = tensors if mapped else tuple(tensor[0] for tensor in tensors)
    graph, _ = trace.trace_function(torch.vmap(gradient) if mapped else gradient, tensors)
    assert count_graph_flops(graph) == count_flops(lambda: graph(*tensors)) > 0
