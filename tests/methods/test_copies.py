"""The default hooks do without copies, unless code of the user could tell the difference."""

import pytest
import torch
from torch import nn

from fedlocal import Guard, Method
from fedlocal.methods import packing
from tests.support.methods.problem import create_mlp, draw_clients, drop_times, run

pytestmark = pytest.mark.extended


class Copying(Method):
    def broadcast(self, server, client_id):
        return super().broadcast(server, client_id)

    def train(self, client, message):
        return super().train(client, message)

    def aggregate(self, server, replies):
        super().aggregate(server, dict(replies))


class NeverLoaded(nn.Linear):
    def _load_from_state_dict(self, *_):
        pass


def create_halving_layer():
    def halve(module, state, prefix, *_):
        state[prefix + "bias"].mul_(0.5)

    layer = nn.Linear(8, 8)
    layer.register_load_state_dict_pre_hook(halve)
    return layer


def create_noisy_layer():
    def add_noise(module, state, prefix, _):
        state[prefix + "bias"] = state[prefix + "bias"] + torch.rand(8)

    layer = nn.Linear(8, 8)
    layer.register_state_dict_post_hook(add_noise)
    return layer


LAYERS = {
    "statistics": lambda: nn.BatchNorm1d(8),
    "frozen": lambda: nn.Linear(8, 8).requires_grad_(False),
    "tied": lambda: nn.Sequential(*[nn.Linear(8, 8)] * 2),
    "never loaded": lambda: NeverLoaded(8, 8),
    "changes the message": create_halving_layer,
    "random message": create_noisy_layer,
}


@pytest.mark.each_value
@pytest.mark.parametrize("mode", ["stop", "skip"])
@pytest.mark.parametrize("layer", LAYERS)
def test_the_bits_are_those_of_hooks_that_get_copies(layer, mode):
    model = create_mlp(LAYERS[layer]())
    found, expected = (run(kind(period=2), model, guard=Guard(mode)) for kind in (Method, Copying))
    assert torch.equal(found.params, expected.params) and drop_times(found) == drop_times(expected)


def test_further_clients_add_no_copies(monkeypatch):
    def count_copies(clients):
        calls.clear()
        run(Method(period=1), create_mlp(nn.BatchNorm1d(8)), draw_clients()[:clients])
        return len(calls)

    calls, copy = [], packing.copy_tensor
    monkeypatch.setattr(packing, "copy_tensor", lambda *given: calls.append(1) or copy(*given))
    assert count_copies(2) == count_copies(4) > 0
