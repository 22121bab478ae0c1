"""Gradients over all examples of a client, which some corrections read in every round."""

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import Loop, Vmapped, simulate
from strategies import local_sgd, mime, scaffold

pytestmark = pytest.mark.extended

SIZES = (600, 37, 5)


def clients() -> list[tuple[torch.Tensor, torch.Tensor]]:
    rng = torch.Generator().manual_seed(0)
    return [
        (torch.randn(n, 4, generator=rng).double(), torch.randint(0, 3, (n,), generator=rng))
        for n in SIZES
    ]


def model(p: float) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Dropout(p), nn.Linear(6, 3)).double()


@pytest.mark.each_value
@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), nn.CrossEntropyLoss(reduction="sum")])
@pytest.mark.parametrize("p", [0.0, 0.4])
def test_runtimes_agree_on_large_clients_and_random_models(loss, p):
    """With more examples than one part of a gradient has, and with masks drawn for the whole."""
    ends = [
        fedlocal.simulate(
            model(p), clients(), scaffold(lr=1e-3, period=2, option="I"), 2, 8, loss, runtime=name
        ).params
        for name in ("loop", "vmapped")
    ]
    assert torch.allclose(*ends, rtol=0, atol=1e-12)


class Branching(nn.Linear):
    """Branches on values, which torch.vmap refuses."""

    def forward(self, x):
        return super().forward(x if x.sum() > 0 else 2 * x)


@pytest.mark.parametrize("sizes", [(8, 8, 8), (8, 9, 11)])
@pytest.mark.parametrize(
    "strategy",
    [mime(0.1, 2), pytest.param(local_sgd(0.1, 2), marks=pytest.mark.slow)],
    ids=["mime", "local_sgd"],
)
def test_models_that_vmap_refuses_have_full_gradients(sizes, strategy):
    rng = torch.Generator().manual_seed(0)
    clients = [
        (torch.randn(n, 3, generator=rng), torch.randint(0, 2, (n,), generator=rng)) for n in sizes
    ]
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = Branching(3, 2)
    loop, vmapped = (
        simulate(
            model, clients, strategy, rounds=3, batch_size=8, runtime=runtime, device="cpu",
            dtype=torch.float64, progress=False,
        ).params
        for runtime in (Loop(), Vmapped())
    )  # fmt: skip
    assert torch.allclose(loop, vmapped, rtol=0, atol=1e-12)


def test_the_first_cohort_may_have_no_two_clients_alike():
    def total(output, target):
        return nn.functional.cross_entropy(output, target, reduction="sum")

    rng = torch.Generator().manual_seed(0)
    clients = [
        (torch.randn(n, 3, generator=rng), torch.randint(0, 2, (n,), generator=rng))
        for n in (3, 4, 5, 5, 6, 6)
    ]
    result = simulate(
        Branching(3, 2), clients, local_sgd(0.01, 1), rounds=12, participation=0.34, batch_size=8,
        loss=total, device="cpu", progress=False,
    )  # fmt: skip
    assert "one client at a time" in result.executor
