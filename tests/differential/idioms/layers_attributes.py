"""Layers that keep values in Python attributes, or depend on modes and hooks."""

from functools import partial

import torch
from torch import nn

from tests.differential.idioms.parts import (
    Dense,
)


class GradientWarmup(Dense):
    """A Python counter changes the gradient, but never the output."""

    steps = 0

    def forward(self, x):
        if self.training:
            self.steps += 1
        return super().forward(x.detach() if self.steps < 6 else x)


class ShapeCache(Dense):
    ramp = None

    def forward(self, x):
        if self.ramp is None or len(self.ramp) != len(x):
            self.ramp = torch.linspace(0, 1, 8, dtype=x.dtype).repeat(len(x), 1)
        return super().forward(x + self.ramp)


class ReversibleNorm(Dense):
    def forward(self, x):
        self.spread, self.level = torch.std_mean(x.detach(), 1, keepdim=True)
        return super().forward((x - self.level) / self.spread) * self.spread + self.level


class CollectedFeatures(nn.Sequential):
    """A forward hook passes features to the model through a list."""

    def __init__(self):
        super().__init__(Dense(), nn.Tanh(), Dense())
        self.features = []
        self[0].register_forward_hook(self.collect)

    def collect(self, module, inputs, output):
        self.features.append(output)

    def forward(self, x):
        self.features.clear()
        return super().forward(x) + self.features[0]


class StatisticsAsParameters(nn.BatchNorm1d):
    def __init__(self):
        super().__init__(8)
        for name in ("running_mean", "running_var"):
            setattr(self, name, nn.Parameter(getattr(self, name), requires_grad=False))


class NormInEvalMode(nn.Sequential):
    """`train()` freezes a normalization layer."""

    def __init__(self):
        super().__init__(Dense(), nn.BatchNorm1d(8))

    def train(self, mode=True):
        super().train(mode)
        self[1].eval().requires_grad_(False)


class EvaluationCache(Dense):
    cached = None

    def train(self, mode=True):
        self.cached = None
        return super().train(mode)

    def forward(self, x):
        if self.training:
            return x @ self.weight.softmax(1)
        if self.cached is None:
            self.cached = self.weight.softmax(1)
        return x @ self.cached


class CarriedHiddenState(nn.RNNCell):
    def __init__(self):
        super().__init__(8, 8)
        self.hidden = None

    def forward(self, x):
        if not self.training:
            return super().forward(x)
        output = super().forward(x, None if self.hidden is None else self.hidden.expand_as(x))
        self.hidden = output.detach().mean(0)
        return output


class PatchedForward(Dense):
    def __init__(self):
        super().__init__()
        self.original = self.forward
        self.forward = partial(lambda module, x: x + module.original(x), self)


class OutputRequiresGradient(nn.Sequential):
    def __init__(self):
        super().__init__(Dense().requires_grad_(False), Dense())
        self[0].register_forward_hook(lambda _, __, output: output.requires_grad_())

    def forward(self, x):
        return x + super().forward(x.detach())
