"""A model that cannot fit into memory is refused before it has filled it."""

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import models
from fedlocal.utils.machine import device
from strategies import fedavg


@pytest.fixture
def four_megabytes(monkeypatch):
    monkeypatch.setattr(device, "read_available_memory_with_swap", lambda: 4_000_000)
    monkeypatch.setattr(device, "_MIN_CHECKED_BYTES", 0)


@pytest.mark.parametrize("make", [models.gpt, models.char_transformer, models.char_gru])
def test_a_billion_layers_are_refused_before_the_first_is_built(make):
    with pytest.raises(MemoryError, match=r"parameters take at least [\d,.]+ [TP]B"):
        make((8,), 5, 5, layers=10**9)


def test_construction_stops_at_the_layer_that_does_not_fit(four_megabytes):
    layers = []
    with (
        pytest.raises(MemoryError, match=r"at least 5\.0 MB"),
        device.guard_parameter_memory(),
    ):
        layers.extend(nn.Linear(500, 500, bias=False) for _ in range(100))
    assert len(layers) == 4
    assert nn.Linear(2000, 2000).weight.nbytes > 4e6


def test_a_failed_allocation_names_the_parameters_so_far(four_megabytes):
    layers = []
    with pytest.raises(MemoryError, match=r"at least 1\.0 MB, and its next tensor does not fit"):
        with device.guard_parameter_memory():
            layers.extend(nn.Linear(n, n, bias=False) for n in (500, 10**9))


def test_tied_replaced_and_lazy_parameters_count_once_at_most(four_megabytes):
    with device.guard_parameter_memory():
        first, others = nn.Linear(500, 500), [nn.LazyLinear(3)]
        for _ in range(10):
            others.append(nn.Linear(500, 500))
            others[-1].weight = first.weight
    assert len({*nn.ModuleList(others[1:]).parameters()}) == 1 + 10


def test_only_trained_parameters_need_copies(four_megabytes):
    model = nn.Sequential(nn.Linear(500, 500), nn.Linear(500, 2))
    arguments = model, [(torch.randn(2, 500), torch.arange(2))], fedavg(0.1, 1), 1
    with pytest.raises(MemoryError, match=r"1\.0 MB, a run needs memory for 6 copies .* 4\.0 MB"):
        fedlocal.simulate(*arguments)
    assert len(fedlocal.simulate(*arguments, frozen=["0"], progress=False).params) == 1002
