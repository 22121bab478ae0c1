"""Losses of three logits and a class label."""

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


class MaskedHinge(nn.Module):
    def forward(self, output, y):
        slack = 0.3 - output * (2 * F.one_hot(y, 3) - 1)
        slack[slack < 0] = 0
        return slack.mean()
