"""Small models around a layer, and their training on ragged clients."""

import torch
from torch import Tensor, nn

from fedlocal import Vmapped, simulate
from tests.support.equal_weights import local_sgd
from tests.support.usercode import plain

RUNTIMES = {
    "loop": "loop",
    "direct": Vmapped(program="direct"),
    "recorded": Vmapped(program="recorded"),
}
LOSS = nn.CrossEntropyLoss()


def clients(*shape: int, sizes: tuple[int, ...] = plain.SIZES) -> plain.Pairs:
    rng = torch.Generator().manual_seed(5)
    return [
        (
            torch.randn(n, *shape, generator=rng, dtype=torch.float64) * (1 + i) + 0.5 * i,
            torch.randint(0, 3, (n,), generator=rng),
        )
        for i, n in enumerate(sizes)
    ]


def dense(*middle: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 6), *middle, nn.Tanh(), nn.Linear(6, 3))


class Writes(nn.Module):
    """Writes into what it is given."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(4, 3)

    def forward(self, x: Tensor) -> Tensor:
        x.mul_(2).sub_(x.mean(1, keepdim=True))
        x[:, 0] = 1.0
        return self.head(x)


def trained(model: nn.Module, pairs: plain.Pairs, runtime, **given):
    return simulate(
        model,
        pairs,
        local_sgd(plain.RATE, plain.STEPS),
        **{"rounds": plain.ROUNDS, "batch_size": plain.BATCH, "loss": LOSS} | given,
        batch_order="round",
        runtime=runtime,
        device="cpu",
    )
