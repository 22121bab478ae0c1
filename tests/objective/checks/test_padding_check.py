"""Batches of unequal clients: padded for known means, and equal to plain local SGD for all."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal import MAE, MSE, CrossEntropy, Evaluate, Huber, Vmapped, simulate
from fedlocal.objective.losses import cross_entropy, squared_error
from tests.support.equal_weights import local_sgd
from tests.support.usercode import plain

pytestmark = pytest.mark.extended

Loss = Callable[[Tensor, Tensor], Tensor]


def classes(*shape: int) -> plain.Pairs:
    drawn = torch.Generator().manual_seed(0)
    w = torch.randn(shape[-1], 3, generator=drawn).double()
    inputs = [torch.randn(n, *shape, generator=drawn).double() for n in (30, 7, 12)]
    return [(x, (x.reshape(len(x), -1, shape[-1]).mean(1) @ w).argmax(1)) for x in inputs]


def numbers() -> plain.Pairs:
    return [(x, x.sum(1, keepdim=True)) for x, _ in classes(4)]


def bits() -> plain.Pairs:
    return [(x, (y > 0).double()) for x, y in numbers()]


def run(model: nn.Module, pairs: plain.Pairs, loss: Loss, runtime: Any, **more: Any) -> Any:
    return simulate(
        model, pairs, local_sgd(0.5, 3), loss=loss, runtime=runtime, device="cpu",
        **{"rounds": 2, "batch_size": 16} | more,
    )  # fmt: skip


def compared(make: Callable[[], nn.Module], pairs: plain.Pairs, loss: Loss, **more: Any) -> str:
    """Run in both runtimes, which must agree; return how clients were grouped."""
    loop, vmapped = (
        run(plain.seeded(make), pairs, loss, runtime, **more)
        for runtime in ("loop", Vmapped(program="direct"))
    )
    assert (loop.params - vmapped.params).abs().max() < 1e-12 * loop.params.abs().max()
    return vmapped.executor


def linear(outputs: int = 3) -> Callable[[], nn.Module]:
    return lambda: nn.Linear(4, outputs)


def pictures() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 4, 3), nn.GroupNorm(2, 4), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(),
        nn.Dropout(0.3), nn.LayerNorm(16), nn.Linear(16, 3),
    )  # fmt: skip


def attention() -> nn.Module:
    layer = nn.TransformerEncoderLayer(4, 2, 8, batch_first=True)
    return nn.Sequential(layer, nn.Flatten(), nn.Linear(24, 3))


MEANS = {
    "cross_entropy": (linear(), classes(4), cross_entropy),
    "F.cross_entropy": (linear(), classes(4), F.cross_entropy),
    "CrossEntropy": (linear(), classes(4), CrossEntropy(label_smoothing=0.1)),
    "CrossEntropyLoss": (linear(), classes(4), nn.CrossEntropyLoss(label_smoothing=0.1)),
    "MSE": (linear(1), numbers(), MSE()),
    "MAE": (linear(1), numbers(), MAE()),
    "Huber": (linear(1), numbers(), Huber()),
    "squared_error": (linear(1), numbers(), squared_error),
    "SmoothL1Loss": (linear(1), numbers(), nn.SmoothL1Loss()),
    "BCEWithLogitsLoss": (linear(1), bits(), nn.BCEWithLogitsLoss()),
    "convolutions": (pictures, classes(1, 6, 6), F.cross_entropy),
    "attention": (attention, classes(6, 4), F.cross_entropy),
}


@pytest.mark.parametrize("name", MEANS)
def test_known_means_are_padded(name):
    assert compared(*MEANS[name]).startswith("vectorised: 3 clients at once")


class Coupled(nn.Module):
    """A model whose examples depend on each other."""

    def __init__(self, of: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.first, self.last, self.of = nn.Linear(4, 6), nn.Linear(6, 3), of

    def forward(self, x: Tensor) -> Tensor:
        h = self.first(x)
        return self.last(h + self.of(h))


class Warmed(nn.Module):
    """Centres its input from a number of steps on, which a buffer counts."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(4, 3)
        self.register_buffer("steps", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.steps += 1
        return self.last(x - (self.steps > 15) * x.mean(0))


def with_pairs(o: Tensor, y: Tensor) -> Tensor:
    """A mean over examples until a threshold on pairs of them is reached."""
    return F.cross_entropy(o, y) + 0.02 * F.relu(o @ o.t() - 25).mean()


OTHERS = {
    "class weights": (linear(), nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0]))),
    "ignored targets": (linear(), CrossEntropy(ignore_index=1)),
    "a sum": (linear(), nn.CrossEntropyLoss(reduction="sum")),
    "a mean that nobody knows": (linear(), lambda o, y: F.cross_entropy(o, y)),
    "flooding": (linear(), lambda o, y: (F.cross_entropy(o, y) - 0.9).abs() + 0.9),
    "the worst example": (linear(), lambda o, y: F.cross_entropy(o, y, reduction="none").amax()),
    "a threshold on pairs": (linear(), with_pairs),
    "statistics of the batch": (
        lambda: nn.Sequential(nn.BatchNorm1d(4, track_running_stats=False), nn.Linear(4, 3)),
        F.cross_entropy,
    ),
    "running statistics": (
        lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3)),
        F.cross_entropy,
    ),
    "the example before": (lambda: Coupled(lambda h: 0.1 * h.roll(1, 0)), F.cross_entropy),
    "the mean of the batch": (lambda: Coupled(lambda h: 0.1 * h.mean(0)), F.cross_entropy),
    "a buffer that counts": (Warmed, F.cross_entropy),
}
# These couple the examples only after some training.
LATE = "flooding", "a threshold on pairs", "a buffer that counts"


@pytest.mark.parametrize("name", OTHERS)
def test_others_are_not(name):
    make, loss = OTHERS[name]
    rate = {"rounds": 10, "evaluate": Evaluate(every=10)} if name in LATE else {}
    assert "differ in size" in compared(make, classes(4), loss, **rate)


def test_targets_that_torch_ignores_by_default_are_not_padded():
    pairs = [(x, y.where(torch.arange(len(y)) % 5 > 0, -100)) for x, y in classes(4)]
    assert "differ in size" in compared(linear(), pairs, nn.CrossEntropyLoss())


def test_evaluations_do_not_depend_on_the_batch_size():
    """A coupling that the start does not reach is seen in the evaluation that reaches it."""

    class Late(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            h = super().forward(x)
            return h - F.relu(h.mean(0) - 1.5)

    pairs = classes(4)
    losses = []
    for size in (7, 1000):
        model, evaluate = plain.seeded(lambda: Late(4, 3)), Evaluate(batch_size=size)
        rounds = run(model, pairs, F.cross_entropy, "loop", rounds=15, evaluate=evaluate).history
        losses.append([row["train_loss"] for row in rounds])
    assert losses[0] == losses[1]


def test_full_gradients_in_parts_are_those_of_the_whole():
    """Clients of one size have no batch to pad, and more examples than a part of a gradient."""
    drawn = torch.Generator().manual_seed(0)
    pairs = [
        (torch.randn(600, 4, generator=drawn).double() + i, torch.arange(600) % 3) for i in (0, 1)
    ]
    make, _ = OTHERS["statistics of the batch"]
    found = [
        run(
            plain.seeded(make), pairs, F.cross_entropy, runtime, rounds=1, batch_size=512,
            diagnostics=("gradient_variance",),
        ).history[-1]["gradient_variance"]
        for runtime in ("loop", Vmapped(program="direct"))
    ]  # fmt: skip
    assert found[0] == pytest.approx(found[1], rel=1e-10)
