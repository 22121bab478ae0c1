"""Small models whose `forward` writes to buffers, parameters or attributes."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn


class Writer(nn.Linear):
    """A layer that calls `write(layer, output)` in train mode, which may return another output."""

    def __init__(self, write: Callable[..., Any], **attributes: Any) -> None:
        super().__init__(4, 4)
        self.write = write
        self.register_buffer("shift", torch.zeros(4))
        self.register_buffer("count", torch.tensor(0))
        for name, value in attributes.items():
            setattr(self, name, value)

    def forward(self, x: Tensor) -> Tensor:
        h = super().forward(x)
        changed = self.write(self, h) if self.training else None
        is_output = isinstance(changed, Tensor) and changed.dim() == 2
        return (changed if is_output else h) - self.shift


class Constrained(nn.Linear):
    """A layer that calls `constrain(weight)` before each product."""

    def __init__(self, constrain: Callable[[Tensor], object]) -> None:
        super().__init__(4, 4)
        self.constrain = constrain
        nn.init.uniform_(self.weight, -0.01, 0.01)

    def forward(self, x: Tensor) -> Tensor:
        self.constrain(self.weight)
        return super().forward(x)


class Narrow(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x.bfloat16()


def make_zero_branch() -> nn.Module:
    """Return layers whose running mean keeps its value in the first step."""
    layer = nn.Linear(4, 4, bias=False)
    nn.init.zeros_(layer.weight)
    return nn.Sequential(layer, nn.BatchNorm1d(4, eps=0.1))


def track_excess(layer: Writer, h: Tensor) -> None:
    """Keep the largest magnitude of `moved`, which is zero in the first step."""
    layer.shift.copy_(torch.maximum(layer.shift, layer.moved.detach().abs()))


def make_tracker() -> nn.Module:
    return Writer(
        lambda m, h: track_excess(m, h) or h + m.moved, moved=nn.Parameter(torch.zeros(4))
    )


def assign_max_norm(weight: Tensor) -> None:
    weight.data = weight.data.renorm(2, 0, 0.02)


def make_clients() -> list[tuple[Tensor, Tensor]]:
    x = (torch.arange(160.0) ** 2 % 17 / 8 - 1).double().reshape(40, 4)
    return [(part, part.argmax(1)) for part in x.split(20)]
