"""A traced function reuses its large temporaries, and plain SGD is one product for each layer."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import Vmapped
from fedlocal.runtime.tracing import large_updates
from fedlocal.runtime.tracing import large_updates as in_place_updates
from fedlocal.runtime.tracing.backends import eager_backend
from fedlocal.runtime.tracing.traced_function import TracedFunction
from fedlocal.utils.machine.buffer_pool import BufferPool
from tests.support.large_cohorts import PeakBytes, as_if_large

pytestmark = pytest.mark.extended


def chain(x, y):
    return (torch.addcdiv(x - y, (x + y) * 2, y) - x,)


def read_later(x, y):
    difference = x - y
    return difference * 2, difference + x


def returned(x, y):
    difference = x - y
    return difference, difference * 2


def viewed(x, y):
    difference = x - y
    return difference[:5], difference * 2


def widened(x, y):
    return ((x - y) * y.double(),)


@pytest.mark.parametrize(
    ("function", "vectors"), [(chain, 2), (read_later, 2), (returned, 2), (viewed, 2), (widened, 5)]
)
def test_the_same_bits_in_fewer_vectors(function, vectors):
    given = torch.randn(
        2, large_updates.LARGE_MODEL_SIZE, generator=torch.Generator().manual_seed(0)
    )
    before, traced = given.clone(), TracedFunction(function, eager_backend)
    traced(*given)
    with PeakBytes() as counted:
        found = traced(*given)
    assert all(map(torch.equal, found, function(*given), strict=True)) and torch.equal(
        given, before
    )
    assert counted.peak == (2 + vectors) * given[0].nbytes


def test_plain_sgd_on_dense_layers_is_that_of_numpy(monkeypatch):
    monkeypatch.setattr(large_updates, "LARGE_MODEL_SIZE", 1)
    calls, write = [], large_updates._FusedSGDUpdate._write_results
    monkeypatch.setattr(
        large_updates._FusedSGDUpdate, "_write_results", lambda *a: calls.append(1) or write(*a)
    )
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(6, 4)), rng.normal(size=(6, 3))
    model = nn.Linear(4, 3).double()
    weight, bias = model.weight.detach().numpy().copy(), model.bias.detach().numpy().copy()
    for _ in range(6):
        error = 2 * (x @ weight.T + bias - y) / y.size
        weight, bias = weight - 0.1 * error.T @ x, bias - 0.1 * error.sum(0)
    given = {"loss": nn.MSELoss(), "runtime": Vmapped(program="recorded"), "dtype": torch.float64}
    result = fedlocal.simulate(model, [(x, y)], strategies.local_sgd(0.1, 3), 2, 0, **given)
    np.testing.assert_allclose(result.params, np.append(weight, bias), rtol=0, atol=1e-14)
    assert len(calls) >= 6


@pytest.mark.parametrize("method", [strategies.vrl_sgd, strategies.scaffold])
def test_large_states_are_stored_without_a_copy(method, monkeypatch):
    for module in (large_updates, in_place_updates):
        monkeypatch.setattr(module, "LARGE_MODEL_SIZE", 10)
    sizes, copy = [], BufferPool.copy
    monkeypatch.setattr(BufferPool, "copy", lambda p, t: sizes.append(t.numel()) or copy(p, t))
    model, clients = nn.Linear(9, 3), [(torch.randn(6, 9), torch.arange(6) % 3) for _ in range(4)]
    given = {"runtime": Vmapped(clients_per_batch=1, program="recorded"), "device": "cpu"}
    with as_if_large():
        pooled = fedlocal.simulate(model, clients, method(0.1, 3), 3, 2, **given)
        assert 30 not in sizes
        monkeypatch.setattr(BufferPool, "activate", nullcontext)
        copied = fedlocal.simulate(model, clients, method(0.1, 3), 3, 2, **given)
    assert 30 in sizes and torch.equal(pooled.params, copied.params)
