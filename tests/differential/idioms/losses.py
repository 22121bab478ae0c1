"""Losses of three logits and a class label."""

from typing import ClassVar

import torch
from torch import nn
from torch.nn import functional as F


class ClassMargins(nn.Module):
    def __init__(self):
        super().__init__()
        self.margins = torch.tensor([0.125, 0.25, 0.5], dtype=torch.float64)

    def forward(self, output, y):
        is_target = torch.zeros_like(output, dtype=torch.bool).scatter_(1, y.data[:, None], True)
        return F.cross_entropy(output - is_target * self.margins, y, weight=self.margins)


class ExactFit(nn.Module):
    """The loss and the gradients fall to the level of rounding."""

    settings: ClassVar = {
        "build": lambda: nn.Sequential(nn.Conv2d(8, 3, 3), nn.Flatten()),
        "dtype": torch.float32,
        "shape": (8, 3, 3),
        "sizes": (4, 4),
        "rounds": 40,
        "lr": 0.08,
    }

    def forward(self, output, y):
        return (output - F.one_hot(y, 3)).square().mean()


class MaskedHinge(nn.Module):
    def forward(self, output, y):
        slack = 0.3 - output * (2 * F.one_hot(y, 3) - 1)
        slack[slack < 0] = 0
        return slack.mean()


class RunningCenter(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(3).double())

    def forward(self, output, y):
        loss = F.cross_entropy(output - self.center, y)
        self.center = self.center.lerp(output.detach().mean(0), 0.2)
        return loss


class DetachedFocalWeights(nn.Module):
    """Keeps the batch's targets in an attribute, and switches the gradient mode."""

    def forward(self, output, y):
        self.targets = F.one_hot(y, 3).type_as(output)
        losses = F.binary_cross_entropy_with_logits(output, self.targets, reduction="none")
        with torch.set_grad_enabled(False):
            weights = (output.sigmoid() - self.targets).square()
        losses *= weights
        return losses.sum() / len(y)
