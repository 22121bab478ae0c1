"""Layers that change their buffers."""

import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import (
    parametrizations,
)
from torch.utils.checkpoint import checkpoint

from tests.differential.idioms.parts import (
    Dense,
)


class BufferDataAssignment(Dense):
    def __init__(self):
        super().__init__(power=torch.ones(8))

    def forward(self, x):
        if self.training:
            self.power.data = self.power.lerp(x.detach().square().mean(0), 0.3)
        return super().forward(x * self.power.rsqrt())


class StatisticsOnlyNorm(nn.Module):
    def __init__(self):
        super().__init__()
        self.tracker = nn.BatchNorm1d(8, affine=False)

    def forward(self, x):
        self.tracker(x)
        return x - self.tracker.running_mean


class RepeatedNorm(StatisticsOnlyNorm):
    def forward(self, x):
        return self.tracker(x) * self.tracker(x).sigmoid()


class ZeroInitializedBranch(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight, self.norm = nn.Parameter(torch.zeros(8, 8)), nn.BatchNorm1d(8, eps=0.1)

    def forward(self, x):
        return x + self.norm(x @ self.weight)


class SpectralNorm(nn.Sequential):
    def __init__(self):
        super().__init__(parametrizations.spectral_norm(nn.Linear(8, 1)), nn.Linear(1, 8))


class FeatureQueue(Dense):
    """A ring buffer whose position is read as a Python integer."""

    def __init__(self):
        super().__init__(queue=torch.randn(5, 8), position=torch.zeros(1, dtype=torch.long))

    def forward(self, x):
        memory = self.queue.clone()
        if self.training:
            row = int(self.position)
            self.queue[row] = x.detach().mean(0)
            self.position[0] = (row + 1) % 5
        return super().forward(x) + (x @ memory.T).softmax(1) @ memory


class MovingCodebook(Dense):
    def __init__(self):
        super().__init__(codes=torch.randn(4, 8) / 2, usage=torch.ones(4))

    def forward(self, x):
        nearest = (x[:, None] - self.codes).square().sum(2).argmin(1)
        offset = (self.codes[nearest] - x).detach()
        if self.training:
            members = F.one_hot(nearest, 4).type_as(x)
            self.usage.data.mul_(0.8).add_(members.sum(0), alpha=0.2)
            self.codes.data.sub_(members.T @ offset / self.usage[:, None], alpha=0.1)
        return super().forward(x + offset)


class BatchRenormalization(Dense):
    def __init__(self):
        super().__init__(center=torch.zeros(8), batches=torch.tensor(0))

    def forward(self, x):
        if not self.training:
            return super().forward(x - self.center)
        gap, limit = x.detach().mean(0) - self.center, (self.batches / 16).clamp_(max=0.25)
        self.center += gap / 4
        self.batches += 1
        return super().forward(x - x.mean(0) + gap.clamp_(-limit, limit))


class RangeObserver(Dense):
    """Its buffer changes only once the activations exceed the initial range."""

    def __init__(self):
        super().__init__(peak=torch.tensor(0.01))
        self.gain = nn.Parameter(torch.zeros(8))

    def forward(self, x):
        branch = self.gain * super().forward(x)
        if self.training:
            self.peak = torch.max(self.peak, branch.data.abs().max())
        return x + branch / (0.5 + self.peak)


class SplitNorm(nn.ModuleList):
    def __init__(self):
        super().__init__(nn.BatchNorm1d(8, eps=0.01) for _ in range(2))

    def forward(self, x):
        if not self.training:
            return self[0](x)
        return torch.cat([norm(half) for norm, half in zip(self, x.chunk(2), strict=True)])


class GrowingTable(Dense):
    """Registers a longer table of positions when an input needs it."""

    def __init__(self):
        super().__init__()
        self.extend(4)

    def extend(self, length):
        self.length = length
        self.register_buffer("table", torch.arange(length).to(self.bias).cos(), persistent=False)

    def forward(self, x):
        if x.shape[1] > self.length:
            self.extend(x.shape[1])
        return super().forward(x * self.table)


class CheckpointedNorm(nn.Sequential):
    """The backward pass updates the running statistics a second time."""

    def __init__(self):
        super().__init__(nn.BatchNorm1d(8), nn.ReLU(), Dense())

    def forward(self, x):
        run = super().forward
        return checkpoint(run, x, use_reentrant=False) if x.requires_grad else run(x)


class ResizedScales(Dense):
    """A quantization observer that learns its number of channels from the first batch."""

    def __init__(self):
        super().__init__(scales=torch.ones(1))

    def forward(self, x):
        if self.training:
            self.scales.resize_(8).copy_(x.detach().abs().amax(0))
        return super().forward(x / self.scales)

    def _load_from_state_dict(self, state, prefix, *rest):
        self.scales.resize_as_(state[f"{prefix}scales"])
        super()._load_from_state_dict(state, prefix, *rest)


class OccupancyFlags(Dense):
    def __init__(self):
        super().__init__(seen=torch.zeros(8, dtype=torch.bool))

    def forward(self, x):
        if self.training:
            self.seen.index_fill_(0, x.argmax(1), True)
        return super().forward(x + self.seen)
