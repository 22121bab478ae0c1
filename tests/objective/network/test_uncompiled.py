"""A model of `torch.compile` trains as the model inside it, under its own names."""

import pytest
import torch
from torch import nn

from fedlocal import simulate
from fedlocal.objective.network.model import unwrap_compiled
from strategies import local_sgd


def never(graph, inputs):
    raise AssertionError("the compiler was called")


def compiled(module):
    return torch.compile(module, backend=never)


def network(part=lambda module: module):
    torch.manual_seed(0)
    first = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2))
    return nn.Sequential(part(first), nn.Linear(8, 3))


def trained(model):
    torch.manual_seed(1)
    clients = [(torch.randn(20, 4), torch.randint(3, (20,))) for _ in range(3)]
    return simulate(model, clients, local_sgd(0.1, 2), rounds=2, device="cpu").model.state_dict()


@pytest.mark.extended
@pytest.mark.parametrize("make", [lambda: compiled(network()), lambda: network(compiled)])
def test_the_numbers_are_those_of_the_model_inside(make):
    model = make()
    kinds = [*map(type, model.modules())]
    found, expected = trained(model), trained(network())
    assert all(torch.equal(a, b) for a, b in zip(found.values(), expected.values(), strict=True))
    assert [*found] == [*model.state_dict()] and kinds == [*map(type, model.modules())]


def test_attributes_are_those_of_the_model_inside():
    inside = nn.Dropout(0.1)
    model = unwrap_compiled(compiled(inside))
    model.p = 0.5
    assert model.p == inside.p == 0.5 and not model.eval().training and not inside.training


def test_a_hook_that_the_run_would_not_call_is_told():
    model = compiled(network())
    model.register_forward_hook(lambda module, inputs, output: 2 * output)
    with pytest.warns(UserWarning, match="the model got a hook after torch.compile"):
        trained(model)
