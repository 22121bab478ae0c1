"""Give linear layers the same initial weights on every processor.

Torch scales a uniform float32 draw with one rounding where its kernel fuses the multiplication and
the addition, as with AVX2, and with two elsewhere. Stored numbers come from the fused kernel.
"""

import pytest
import torch
from torch import nn

_reset_natively = nn.Linear.reset_parameters


@torch.no_grad()
def _reset_with_one_rounding(layer: nn.Linear) -> None:
    if layer.weight.dtype != torch.float32 or not layer.in_features:
        _reset_natively(layer)
        return
    bound = torch.tensor(layer.in_features**-0.5, dtype=torch.float32)
    for parameter in layer.parameters():
        # The product is exact in float64.
        parameter.copy_((2 * parameter.uniform_().double() - 1) * bound)


@pytest.fixture
def portable_weights(monkeypatch):
    monkeypatch.setattr(nn.Linear, "reset_parameters", _reset_with_one_rounding)
