"""Layers that write to their parameters, or derive their weights from them."""

from copy import deepcopy

import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import (
    prune,
)

from tests.differential.idioms.parts import (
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
