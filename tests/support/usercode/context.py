"""A model and clients for losses that read the client's context."""

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from fedlocal import Vmapped
from tests.support.usercode import plain

RUNTIMES = {
    "loop": "loop",
    "direct": Vmapped(program="direct"),
    "recorded": Vmapped(program="recorded"),
}


class Net(nn.Module):
    def __init__(self, *middle: nn.Module, checkpoints: bool = False) -> None:
        super().__init__()
        self.first, self.middle = nn.Linear(4, 6), nn.Sequential(*middle, nn.Tanh())
        self.last, self.checkpoints = nn.Linear(6, 3), checkpoints

    def hidden(self, x: Tensor) -> Tensor:
        return self.middle(self.first(x))

    def forward(self, x: Tensor) -> Tensor:
        if self.checkpoints:
            return self.last(checkpoint(self.hidden, x, use_reentrant=False))
        return self.last(self.hidden(x))


def clients() -> plain.Pairs:
    """Nobody has class 2."""
    rng = torch.Generator().manual_seed(3)
    return [
        (torch.randn(n, 4, generator=rng).double() + k, torch.arange(n) % 2 * (k != 1))
        for k, n in enumerate(plain.SIZES)
    ]
