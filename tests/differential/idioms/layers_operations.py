"""Layers without state whose operations are hard to batch or to trace."""

import torch
from torch import nn
from torch.nn import functional as F

from tests.differential.idioms.parts import (
    FLOAT32,
    Dense,
)


class VectorTimesMatrix(Dense):
    def forward(self, x):
        return super().forward(x) * torch.matmul(self.bias, x.t()).unsqueeze(1)


class InPlaceReshape(Dense):
    def forward(self, x):
        return super().forward(x) - x.sum(1).unsqueeze_(1)


class ChannelMaxout(nn.Conv2d):
    settings = FLOAT32

    def __init__(self):
        super().__init__(2, 4, 3, padding=1)

    def forward(self, x):
        return F.max_pool3d(super().forward(x.view(-1, 2, 2, 2)), (2, 1, 1)).flatten(1)


class RecurrentSpectrum(nn.LSTM):
    settings = FLOAT32

    def __init__(self):
        super().__init__(2, 2, batch_first=True)

    def forward(self, x):
        return torch.fft.fft2(super().forward(x.view(-1, 4, 2))[0]).real.flatten(1)


class RoutedExperts(nn.Module):
    def __init__(self):
        super().__init__()
        self.router, self.experts = nn.Linear(8, 4), nn.ModuleList(Dense() for _ in range(4))

    def forward(self, x):
        share, choice = self.router(x).softmax(1).max(1)
        output = torch.zeros_like(x)
        for k in choice.unique().tolist():
            (rows,) = torch.where(choice == k)
            output.index_add_(0, rows, self.experts[k](x[rows]) * share[rows, None])
        return output


class KernelPerExample(nn.Linear):
    """Convolves the batch as one image with a group of channels for each example."""

    settings = FLOAT32

    def __init__(self):
        super().__init__(8, 36)

    def forward(self, x):
        kernels = super().forward(x).view(-1, 2, 3, 3)
        return F.conv2d(x.view(1, -1, 2, 2), kernels, padding=1, groups=len(x)).view(-1, 8)


class _RoundInPlace(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.mark_dirty(x)
        return x.mul_(4).round_().div_(4)

    @staticmethod
    def backward(ctx, gradient):
        return gradient


class InPlaceFunction(Dense):
    def forward(self, x):
        return _RoundInPlace.apply(super().forward(x))


class SparseAdjacency(Dense):
    def __init__(self):
        super().__init__(edges=(torch.eye(8) + torch.eye(8).roll(1, 0)).to_sparse())

    def forward(self, x):
        return torch.sparse.mm(self.edges, super().forward(x).T).T


class InputGradient(Dense):
    def forward(self, x):
        with torch.enable_grad():
            x = x if x.requires_grad else x.requires_grad_()
            energy = super().forward(x).cos().sum()
            return torch.autograd.grad(energy, x, create_graph=self.training)[0]


class ComplexRotation(Dense):
    def __init__(self):
        super().__init__()
        self.turns = torch.polar(torch.ones(4), torch.arange(4.0))

    def forward(self, x):
        pairs = torch.view_as_complex(super().forward(x).unflatten(1, (4, 2)))
        return torch.view_as_real(pairs * self.turns).flatten(1)


class UninitializedScores(Dense):
    """`baddbmm` ignores its first argument if beta is 0."""

    settings = FLOAT32

    def forward(self, x):
        keys, queries = x.view(-1, 4, 2), super().forward(x).view(-1, 4, 2)
        with torch.autocast("cpu", enabled=False):
            scores = torch.empty(len(x), 4, 4).baddbmm(queries.float(), keys.mT, beta=0, alpha=0.7)
        return (scores.softmax(2) @ keys).flatten(1)


class MaskThroughView(Dense):
    def forward(self, x):
        mask = torch.ones_like(self.weight)
        mask.view(-1)[self.weight.abs().flatten().argsort()[:20]] = 0
        return F.linear(x, self.weight * mask, self.bias)
