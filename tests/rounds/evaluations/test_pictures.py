"""Evaluations of pictures, which a CPU takes in another memory layout."""

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

import fedlocal
from fedlocal import Evaluate
from fedlocal.models import cnn, resnet20_gn
from fedlocal.objective.network.model import has_only_builtin_layers
from strategies import local_sgd

pytestmark = pytest.mark.extended

COUNT = 300
LABELS = torch.arange(COUNT) % 3


def pictures(channels: int) -> Tensor:
    return torch.randn(COUNT, channels, 12, 12, generator=torch.Generator().manual_seed(0))


class Convolving(nn.Module):
    """Two convolutions, flattened by a method that each subclass has."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.first, self.second = nn.Conv2d(channels, 6, 3), nn.Conv2d(6, 4, 3)
        self.last = nn.Linear(36, 3)

    def forward(self, x: Tensor) -> Tensor:
        x = F.max_pool2d(F.relu(self.first(x)), 2)
        return self.last(self.flat(F.relu(self.second(x))))

    def flat(self, x: Tensor) -> Tensor:
        return torch.flatten(x, 1)


class ByView(Convolving):
    def flat(self, x: Tensor) -> Tensor:
        return x.view(-1, 36)


class WritesThroughView(Convolving):
    """The view shares its memory with x, and a copy would not."""

    def flat(self, x: Tensor) -> Tensor:
        x = x.clone()
        x.view(-1, 36).mul_(2.0)
        return x.flatten(1)


class ReadsStrides(Convolving):
    def flat(self, x: Tensor) -> Tensor:
        return x.flatten(1) * (1.0 if x.is_contiguous() else 3.0)


class NeedsLayout(Convolving):
    def flat(self, x: Tensor) -> Tensor:
        if not x.is_contiguous():
            raise RuntimeError("another layout")
        return x.flatten(1)


@pytest.mark.each_value(keep=["ReadsStrides-1"])
@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("kind", [Convolving, ByView, WritesThroughView, ReadsStrides, NeedsLayout])
def test_metrics_are_those_of_the_model(kind, channels):
    x = pictures(channels)
    result = fedlocal.simulate(
        kind(channels),
        [(x[:20], LABELS[:20]), (x[20:40], LABELS[20:40])],
        local_sgd(0.1, 2),
        rounds=1,
        test=(x, LABELS),
        evaluate=Evaluate(batch_size=200),
        device="cpu",
    )
    with torch.no_grad():
        output = result.model(x)
    row = result.history[-1]
    assert row["test_loss"] == pytest.approx(float(F.cross_entropy(output, LABELS)), rel=1e-5)
    assert row["test_accuracy"] == float((output.argmax(1) == LABELS).double().mean())


def test_channels_lie_last():
    """Pooling takes a tenth of the time then."""
    seen = []

    class Noted(ByView):
        def flat(self, x: Tensor) -> Tensor:
            seen.append((len(x), x.is_contiguous(memory_format=torch.channels_last)))
            return super().flat(x)

    x = pictures(1)
    data = [(x[:20], LABELS[:20]), (x[20:40], LABELS[20:40])]
    fedlocal.simulate(Noted(1), data, local_sgd(0.1, 2), 1, test=(x, LABELS), device="cpu")
    assert seen[-4:] == [(128, True), (128, True), (COUNT - 256, True), (8, False)]


def layers(*others: nn.Module) -> nn.Sequential:
    return nn.Sequential(nn.Conv2d(1, 4, 3), nn.ReLU(), *others, nn.Flatten(), nn.Linear(400, 3))


def hooked() -> nn.Module:
    model = layers()
    model[0].register_forward_hook(lambda module, given, output: None)
    return model


def replaced() -> nn.Module:
    model = layers()
    model[1].forward = torch.tanh
    return model


def test_threads_call_known_code_only():
    known = [layers(), cnn((1, 28, 28), 10), resnet20_gn((3, 32, 32), 10)]
    assert [has_only_builtin_layers(model) for model in known] == [True] * 3
    own = [ByView(1), layers(ByView(1)), hooked(), replaced()]
    assert [has_only_builtin_layers(model) for model in own] == [False] * 4


@pytest.mark.parametrize("model", [layers(), ByView(1)], ids=["layers", "own"])
def test_several_cores_give_the_same(model):
    x = pictures(1).repeat(20, 1, 1, 1)
    data = [(x[:20], LABELS[:20]), (x[20:40], LABELS[20:40])]
    before, losses = torch.get_num_threads(), []
    try:
        for threads in (1, 2, 3):
            torch.set_num_threads(threads)
            result = fedlocal.simulate(
                model, data, local_sgd(0.1, 2), 1, test=(x, LABELS.repeat(20)), device="cpu"
            )
            assert torch.get_num_threads() == threads
            losses.append(result.history[-1]["test_loss"])
    finally:
        torch.set_num_threads(before)
    assert losses == pytest.approx([losses[0]] * 3, rel=1e-5)
