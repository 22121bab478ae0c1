"""Comparisons of two ways to compute the same, of which only one rounds to TF32."""

from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn
from torch.backends import cudnn

import fedlocal
from fedlocal import Evaluate, Vmapped
from fedlocal.rounds.evaluations import model_outputs
from fedlocal.runtime.tracing.backends import compile_graph
from fedlocal.runtime.tracing.traced_function import TracedFunction, TraceMismatch
from fedlocal.runtime.vmapped import VmappedRunner
from strategies import local_sgd
from tests.support.fake_cuda import to_tf32

DRAWS = torch.Generator().manual_seed(0)


def uses_tf32():
    return cudnn.conv.fp32_precision == "tf32"


def rounded(x):
    """Values as in TF32 where the flags allow it, with the gradient of x."""
    return x + (to_tf32(x.detach()) - x.detach()) if uses_tf32() else x


class TestCompiledStep:
    a = 1 + torch.rand(50, generator=DRAWS)
    inputs = (a, a * 1.01)

    def compiled(self, compiler):
        finish = partial(compile_graph, compiler=compiler)
        return TracedFunction(lambda a, b: (a - b)[None, 1:], finish)(*self.inputs)

    def test_it_may_use_tf32_and_is_compiled_with_the_flags_of_the_run(self):
        flags = []

        def compiler(graph, inputs):
            flags.append(uses_tf32())
            return lambda a, b: [(rounded(a) - rounded(b))[None, 1:]]

        assert self.compiled(compiler) is not None
        assert flags == [True] and uses_tf32()

    def test_a_wrong_one_is_rejected(self):
        def wrong(a, b):
            return [(rounded(a) - rounded(b))[None, 1:] * 1.0001]

        with pytest.raises(TraceMismatch):
            self.compiled(lambda *_: wrong)


class RoundsLargeBatches(nn.Module):
    """Its algorithm for batches of `wide` or more uses TF32; its outputs are small differences."""

    sizes: list[int] = []  # noqa: RUF012 - copies of the model share it

    def __init__(self, layer, wide):
        super().__init__()
        self.layer, self.wide = layer, wide

    def forward(self, x):
        if not self.training:
            self.sizes.append(len(x))
        scores = self.layer(x) + 100
        return (rounded(scores) if len(x) >= self.wide and not self.training else scores) - 100


def largest_batch(model, x, y, **given):
    RoundsLargeBatches.sizes.clear()
    given |= {"test": (x, y), "evaluate": Evaluate(batch_size=20), "device": "cpu"}
    fedlocal.simulate(model, [(x[:4], y[:4])] * 2, local_sgd(0.1, 1), 1, **given)
    return max(RoundsLargeBatches.sizes)


def test_a_test_set_is_evaluated_in_batches():
    x, y = torch.randn(300, 4, generator=DRAWS), torch.arange(300) % 3
    assert largest_batch(RoundsLargeBatches(nn.Linear(4, 3), 20), x, y) == 20


def test_sequences_are_scored_in_parts(monkeypatch):
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 100)
    x = torch.randint(5, (300, 4), generator=DRAWS)
    model = RoundsLargeBatches(nn.Embedding(5, 5), 2)
    loss = fedlocal.CrossEntropy(class_dim=-1)
    assert largest_batch(model, x, x.roll(1, 1), loss=loss) <= 8


@pytest.mark.extended
def test_rounding_that_varies_is_no_change_of_the_loss():
    rows = []

    def loss(output, target):
        error = 1e-3 * len(rows) * uses_tf32()
        return nn.functional.cross_entropy(output, target) * (1 + error)

    clients = [(torch.randn(4, 2, generator=DRAWS), torch.arange(4) % 2)] * 2
    given = {"loss": loss, "runtime": Vmapped(program="recorded"), "device": "cpu"}
    with mock.patch.object(VmappedRunner, "stop_tracing") as stop:
        fedlocal.simulate(
            nn.Linear(2, 2), clients, local_sgd(0.1, 2), 1, on_round=rows.append, **given
        )
    stop.assert_not_called()
