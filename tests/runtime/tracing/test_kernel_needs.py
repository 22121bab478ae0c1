"""Kernels that rely on a memory layout or on the grad mode give their eager results in a trace."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal import Loop, Vmapped, simulate
from strategies import fedavg
from tests.support.choices import sample
from tests.support.runtime.convolutions import assert_equal

pytestmark = pytest.mark.extended

# Layers on images [B, 4, 4, 4].
LAYERS = {
    # So small a branch hardly changes the loss, by which a run checks its trace.
    "attention": lambda _, x: x + 0.003 * F.scaled_dot_product_attention(x, x, x),
    "lstm": lambda model, x: model.lstm(x.flatten(2))[0],
    "complex": lambda _, x: torch.view_as_real(torch.view_as_complex(x.view(-1, 4, 8, 2)) ** 2),
    "determinant": lambda _, x: x + x.det().mean(),
    "log determinant": lambda _, x: x + (x.movedim(1, 3) + 3 * torch.eye(4)).slogdet()[1].mean(),
    "distances": lambda _, x: x * F.pdist(x[0].flatten(1)).mean(),
}


class Network(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.layer, self.lstm = layer, nn.LSTM(16, 16, batch_first=True)
        self.convolution, self.head = nn.Conv2d(2, 4, 3, padding=1), nn.Linear(64, 3)

    def forward(self, x):
        return self.head(LAYERS[self.layer](self, self.convolution(x)).flatten(1))


@pytest.mark.parametrize(
    ("layer", "clients_per_batch"),
    [
        *((layer, 1) for layer in LAYERS),
        *sample([(layer, 2) for layer in LAYERS], 6, keep=["attention-2", "lstm-2"]),
    ],
)
def test_a_layer_after_a_convolution(layer, clients_per_batch):
    torch.manual_seed(0)
    # oneDNN's LSTM exists only in float32.
    model, clients = Network(layer), [(torch.randn(4, 2, 4, 4), torch.arange(4) % 3) for _ in "ab"]
    loop, traced = (
        simulate(model, clients, fedavg(0.1, 2), 1, 4, runtime=runtime, device="cpu").params
        for runtime in (Loop(), Vmapped(clients_per_batch, program="recorded"))
    )
    assert_equal([traced], [loop], 1e-6)
