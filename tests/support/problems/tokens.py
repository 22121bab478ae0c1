"""A small model of tokens, trained by fedlocal and by the optimizers of torch."""

from copy import deepcopy

import torch
from torch import nn
from torch.nn import functional as F

import fedlocal

CLASSES, LENGTH, STEPS = 7, 4, 6


class Tokens(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Embedding(CLASSES, 5), nn.LayerNorm(5), nn.Linear(5, CLASSES)
        )

    def forward(self, x):
        return self.layers(x).transpose(1, 2)


def problem(ignored=(0.0, 0.7, 0.3)):
    """A model, and clients of unequal sizes with these shares of ignored targets."""
    torch.manual_seed(0)
    clients = []
    for size, share in zip((3, 9, 5), ignored, strict=True):
        x, y = torch.randint(CLASSES, (2, size, LENGTH))
        clients.append((x, y.masked_fill(torch.rand(y.shape) < share, -100)))
    return Tokens().double(), clients


def ours(model, clients, strategy, loss=F.cross_entropy, **options):
    options = {"device": "cpu", "dtype": torch.float64} | options
    return fedlocal.simulate(model, clients, strategy, STEPS, None, loss, **options)


def joined(model, clients, rates, loss=F.cross_entropy, clip=None, vectors=None, **options):
    """Return the parameters after torch's steps, and the loss before each."""
    model, (x, y) = deepcopy(model), map(torch.cat, zip(*clients, strict=True))
    groups = [{"params": [p for p in model.parameters() if p.dim() == dim]} for dim in (1, 2)]
    groups[0] |= vectors or {}
    optimiser = torch.optim.AdamW(groups, **{"weight_decay": 0.1, "betas": (0.9, 0.95)} | options)
    losses = []
    for rate in rates:
        for group in optimiser.param_groups:
            group["lr"] = rate
        optimiser.zero_grad()
        value = loss(model(x), y)
        value.backward()
        if clip is not None:
            # torch adds 1e-6 to the norm.
            norm = torch.cat([p.grad.flatten() for p in model.parameters()]).norm()
            assert norm > clip
            nn.utils.clip_grad_norm_(model.parameters(), float(clip * (norm + 1e-6) / norm))
        optimiser.step()
        losses.append(value.item())
    return nn.utils.parameters_to_vector(model.parameters()).detach(), losses
