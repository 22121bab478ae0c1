"""Operations are recorded as torch's own tracer, `make_fx`, records them."""

from collections import Counter

import pytest
import torch
from torch import nn
from torch.func import grad, vmap
from torch.fx.experimental.proxy_tensor import make_fx

from fedlocal.runtime.tracing.trace import record_graph

pytestmark = pytest.mark.extended

HELD = torch.tensor([1.0, 2.0, 3.0])


def writes(x):
    y = x * 2
    y[0] = HELD
    y.add_(1).clamp_(max=4)
    return [y, x.sum()]


def writes_into_a_constant(x):
    return [torch.tensor([1.0, 2.0, 3.0]).add_(x[0]), torch.zeros(3).copy_(x[1])]


def several(x):
    values, indices = x.sort(dim=1)
    a, b = values.split([1, 2], dim=1)
    return [b, indices, a, x.unbind()[0], x]


MODEL = nn.Sequential(nn.Linear(3, 4), nn.GroupNorm(2, 4), nn.SiLU(), nn.Linear(4, 2))
WEIGHTS = {name: p.detach() for name, p in MODEL.named_parameters()}


def network(x):
    def loss(weights, x):
        output = torch.func.functional_call(MODEL, weights, x[None])
        return nn.functional.cross_entropy(output, torch.ones(1, dtype=torch.int64))

    return [*vmap(grad(loss), in_dims=(None, 0))(WEIGHTS, x).values()]


@torch.no_grad()
def functions_in_place(x):
    y = [x.clone(), x * 3]
    torch._foreach_mul_(y, 2.0)
    return [*y, nn.functional.dropout(x, 0.0, training=True)]


@pytest.mark.parametrize(
    "function", [writes, writes_into_a_constant, several, network, functions_in_place]
)
def test_operations_and_results_are_those_of_torch(function):
    x = torch.tensor([[3.0, -1.0, 2.0], [0.5, 4.0, -2.0]])
    graph = record_graph(function, [x])
    theirs = make_fx(function, tracing_mode="fake", _allow_non_fake_inputs=True)(x)
    ours, theirs = (
        Counter(node.target for node in one.graph.nodes if node.op == "call_function")
        for one in (graph, theirs)
    )
    # A view of a tensor itself, which `simplify` takes out.
    del ours[torch.ops.aten.detach.default]
    assert ours == theirs
    # Twice: what a call writes must not reach the constants of the next one.
    for given in (x, x, x + 1):
        for mine, right in zip(graph(given), function(given), strict=True):
            assert torch.equal(mine, right)
    assert HELD.tolist() == [1, 2, 3]
