"""Layers that write to their parameters, or derive their weights from them."""

from copy import deepcopy
from typing import ClassVar

import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import (
    prune,
)

from tests.differential.idioms.parts import (
    FLOAT32,
    Dense,
)


class MaxNorm(Dense):
    """The constraint has no effect on the initial weights."""

    def __init__(self):
        super().__init__()
        self.weight.data = 0.499 * F.normalize(self.weight.data)

    def forward(self, x):
        self.weight.data = torch.renorm(self.weight.data, p=2, dim=0, maxnorm=0.5)
        return super().forward(x)


class MaskedWeights(Dense):
    def __init__(self):
        super().__init__(allowed=torch.ones(8, 8).tril())

    def forward(self, x):
        self.weight.data *= self.allowed
        return super().forward(x)


class DataDependentInitialization(Dense):
    def __init__(self):
        super().__init__(ready=torch.tensor(0, dtype=torch.uint8))

    def forward(self, x):
        if self.training and not self.ready.item():
            self.bias.data.copy_(-(x @ self.weight.T).mean(0))
            self.ready.fill_(1)
        return super().forward(x)


class MomentumEncoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.online = nn.Linear(8, 8, bias=False)
        self.target = deepcopy(self.online).requires_grad_(False)

    def forward(self, x):
        if self.training:
            self.target.weight.data = (self.target.weight.data + self.online.weight.data) / 2
        return self.online(x) + self.target(x)


class PrunedLayer(Dense):
    def __init__(self):
        super().__init__()
        prune.l1_unstructured(self, "weight", 0.4)


class DerivedRecurrentWeight(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell = nn.GRUCell(8, 8)
        self.raw = nn.Parameter(self.cell.weight_hh.data)
        del self.cell.weight_hh

    def forward(self, x):
        self.cell.weight_hh = self.raw.triu()
        return self.cell(x, self.cell(x))


class ParameterAttribute(Dense):
    def forward(self, x):
        self.bias.backup = self.bias.data.clone()
        output = x @ self.weight
        output += self.bias.expand_as(output)
        return output


class PartlyZeroBias(Dense):
    def forward(self, x):
        bias = self.bias.clone()
        bias[2:5].zero_()
        return F.linear(x, self.weight, bias)


class ClampedTemperature(Dense):
    """The bounds are never reached."""

    def __init__(self):
        super().__init__()
        self.temperature = nn.Parameter(torch.tensor(1.0))

    def forward(self, x):
        with torch.no_grad():
            self.temperature.clamp_(0.1, 10)
        return super().forward(x) / self.temperature


class PowerIteration(Dense):
    def __init__(self):
        super().__init__()
        self.direction = nn.Parameter(torch.ones(8), requires_grad=False)

    def forward(self, x):
        self.direction.data = F.normalize(
            self.weight.data.T @ self.weight.data @ self.direction, dim=0
        )
        return super().forward(x) / self.weight.mv(self.direction).norm()


class MergedAdapter(Dense):
    """`eval()` adds an adapter to the frozen weight, and `train()` subtracts it."""

    def __init__(self):
        super().__init__()
        self.weight.requires_grad = self.is_merged = False
        self.adapter = nn.Parameter(torch.zeros(8))

    def train(self, mode=True):
        if mode == self.is_merged:
            self.weight.data += (-1 if mode else 1) * self.adapter.diag()
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, x):
        return super().forward(x) + (0 if self.is_merged else x * self.adapter)


class Bfloat16Logits(nn.Linear):
    """A frozen head in bfloat16, whose loss needs more bits than its logits have."""

    settings: ClassVar = FLOAT32 | {
        "build": lambda: nn.Sequential(nn.Linear(6, 2), Bfloat16Logits()),
        "rounds": 2,
        "steps": 1,
    }

    def __init__(self):
        super().__init__(2, 3, bias=False, dtype=torch.bfloat16)
        self.requires_grad_(False)

    def forward(self, x):
        return super().forward(x.to(self.weight.dtype))


class TransposedStorage(Dense):
    def __init__(self):
        super().__init__()
        self.weight.data = self.weight.data.T


class ComplexWeights(nn.Module):
    settings = FLOAT32

    def __init__(self):
        super().__init__()
        self.response = nn.Parameter(torch.randn(5, dtype=torch.cfloat))

    def forward(self, x):
        return torch.fft.irfft(self.response * torch.fft.rfft(x))


class UnusedParameter(Dense):
    """torch's optimizers apply no weight decay to a parameter without a gradient."""

    settings: ClassVar = {"sgd": {"weight_decay": 0.1}}

    def forward(self, x):
        return x @ self.weight
