"""Kernels that add in varying order are accepted on a GPU, and state is still refused."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import fedlocal
from fedlocal import Vmapped
from fedlocal.objective.checks import model_traits
from strategies import fedavg
from tests.support import fake_cuda

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def atomic_gpu():
    torch.manual_seed(0)
    with fake_cuda.present(atomic=True):
        yield


class Pooled(nn.Module):
    """Adds 64 features into 4 groups, and passes the output through a function of its calls."""

    def __init__(self, change=None):
        super().__init__()
        self.first, self.last = nn.Linear(8, 64), nn.Linear(4, 3)
        self.register_buffer("groups", torch.arange(64) % 4)
        self.change, self.sizes = change, []

    def forward(self, x):
        pooled = x.new_zeros(len(x), 4).index_add(1, self.groups, self.first(x))
        if self.change is None:
            return self.last(pooled)
        self.sizes.append(len(x))
        return self.change(self.last(pooled), self.sizes)


def inspect(model, loss=F.cross_entropy, dtype=torch.float32):
    inputs, targets = torch.randn(8, 8, dtype=dtype), torch.randint(3, (8,))
    return model_traits.inspect_model(
        model.to(dtype).to("gpu"), loss, inputs.to("gpu"), targets.to("gpu")
    )


def test_the_stand_in_varies():
    model, x = Pooled().to("gpu"), torch.randn(8, 8).to("gpu")
    assert not torch.equal(model(x), model(x))


@pytest.mark.parametrize("case", ["masks", "index_add"])
def test_a_run_has_the_result_of_the_cpu(case):
    model, shapes, loss = Pooled(), ((16, 8), (16,)), None
    if case == "masks":
        model, shapes = nn.Conv2d(3, 3, 3, padding=1), ((16, 3, 8, 8), (16, 8, 8))
        loss = nn.CrossEntropyLoss()
    clients = [(torch.randn(shapes[0]), torch.randint(3, shapes[1])) for _ in range(2)]
    run, runtime = (model, clients, fedavg(0.1, 2), 2, 8, loss), Vmapped(program="recorded")
    found = fedlocal.simulate(*run, device="gpu", runtime=runtime)
    torch.testing.assert_close(found.params.cpu(), fedlocal.simulate(*run, device="cpu").params)
    assert "captured as a CUDA graph" in found.executor


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_rounding_is_accepted_in_every_dtype(dtype):
    assert inspect(Pooled(lambda output, sizes: output.double()), dtype=dtype).changed == ()


OWN_GENERATOR = np.random.default_rng(0)
STATES = {
    "a counter": lambda output, sizes: output / len(sizes),
    "a slow drift": lambda output, sizes: output * (1 + 1e-6 * len(sizes)),
    "a trace of the previous batch": lambda output, sizes: output + 2e-5 * sum(sizes[-2:-1]),
    "the first calls": lambda output, sizes: output + (len(sizes) < 3),
    "a generator": lambda output, sizes: output + 0.01 * OWN_GENERATOR.normal(),
}


@pytest.mark.parametrize("name", STATES)
def test_state_next_to_varying_sums_is_refused(name):
    with pytest.raises(ValueError, match="the model or the loss keeps state"):
        inspect(Pooled(STATES[name]))


def test_a_slow_drift_of_the_loss_is_refused():
    calls = []

    def warming(output, targets):
        calls.append(1)
        return F.cross_entropy(output, targets) * (1 + 1e-6 * len(calls))

    with pytest.raises(ValueError, match="the model or the loss keeps state"):
        inspect(Pooled(), warming)
